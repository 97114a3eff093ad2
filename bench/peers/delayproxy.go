package main

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"os"
	"sync"
	"time"
)

// delayProxy forwards TCP connections, and delays the data in each direction. As on a network, data that is in
// transit does not hold up later data.
type delayProxy struct {
	listener net.Listener
	delay    time.Duration
	cancel   func()
	running  sync.WaitGroup
}

func startDelayProxy(target string, delay time.Duration) (*delayProxy, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	p := &delayProxy{listener: listener, delay: delay, cancel: cancel}
	p.running.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			p.running.Go(func() { p.serve(ctx, client, target) })
		}
	})
	return p, nil
}

func (p *delayProxy) addr() string { return p.listener.Addr().String() }

func (p *delayProxy) stop() {
	_ = p.listener.Close()
	p.cancel()
	p.running.Wait()
}

// serve closes both connections when either ends or ctx is done.
func (p *delayProxy) serve(ctx context.Context, client net.Conn, target string) {
	defer func() { _ = client.Close() }()
	server, err := new(net.Dialer).DialContext(ctx, "tcp", target)
	if err != nil {
		return
	}
	defer func() { _ = server.Close() }()
	ctx, cancel := context.WithCancel(ctx)
	p.running.Go(func() { defer cancel(); p.forward(client, server) })
	p.running.Go(func() { defer cancel(); p.forward(server, client) })
	<-ctx.Done()
}

// forward copies data until a read fails.
func (p *delayProxy) forward(from, to net.Conn) {
	timer, err := newSleeper()
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench/peers:", err)
		return
	}
	defer timer.close()
	type chunk struct {
		data []byte
		due  time.Time
	}
	inTransit := make(chan chunk, 1024)
	p.running.Go(func() {
		defer close(inTransit)
		for buffer := make([]byte, 64<<10); ; {
			n, err := from.Read(buffer)
			if err != nil {
				return
			}
			inTransit <- chunk{bytes.Clone(buffer[:n]), time.Now().Add(p.delay)}
		}
	})
	for c := range inTransit {
		timer.sleepUntil(c.due)
		_, _ = to.Write(c.data) // if the connection is broken, the read in the other direction fails too
	}
}
