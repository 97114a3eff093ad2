package main

import (
	"io"
	"net"
	"testing"
	"time"
)

func TestDelayProxyDelaysBothDirections(t *testing.T) {
	const delay, message = 20 * time.Millisecond, "ping"
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	defer func() { _ = listener.Close() }()
	proxy, err := startDelayProxy(listener.Addr().String(), delay)
	check(err)
	defer proxy.stop()
	client, err := net.Dial("tcp", proxy.addr())
	check(err)
	defer func() { _ = client.Close() }()
	server, err := listener.Accept()
	check(err)

	start := time.Now()
	_, err = io.WriteString(client, message)
	check(err)
	_, err = io.CopyN(server, server, int64(len(message)))
	check(err)
	check(server.Close())
	reply, err := io.ReadAll(client)
	check(err)
	if took := time.Since(start); string(reply) != message || took < 2*delay {
		t.Errorf("got %q after %s, want %q after at least %s", reply, took, message, 2*delay)
	}
}
