package main

import (
	"context"
	"errors"
	"net"
	"os"
	"sync/atomic"
)

// closedError is the error of a connection that the server has closed. A server closes the connection without a reason in three cases: only
// the server uses TLS, only the client does, or a client certificate is missing. The driver reports all three alike, so the fields record
// what diagnoseConnectionError needs to tell them apart.
type closedError struct {
	error
	usesTLS, hasAnswered bool
}

func (e *closedError) Unwrap() error { return e.error }

// diagnosingDialer opens connections that return a closedError.
type diagnosingDialer struct{ usesTLS bool }

func (d diagnosingDialer) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &diagnosingConn{Conn: conn, usesTLS: d.usesTLS}, nil
}

type diagnosingConn struct {
	net.Conn
	usesTLS     bool
	hasAnswered atomic.Bool
}

func (c *diagnosingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.hasAnswered.Store(true)
	}
	return n, c.wrapError(err)
}

func (c *diagnosingConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	return n, c.wrapError(err)
}

func (c *diagnosingConn) wrapError(err error) error {
	if err == nil || errors.Is(err, os.ErrDeadlineExceeded) { // do not wrap a timeout, which the driver recognizes by its type
		return err
	}
	return &closedError{err, c.usesTLS, c.hasAnswered.Load()}
}
