package imitate

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"sync"
	"testing"

	"go.mongodb.org/mongo-driver/v2/bson"
)

const (
	opMsg      = 2013
	bodyOffset = 21 // after the header, the flags and the kind of the first section
)

// responder returns the reply to a command. Calling forward runs the command on the real server.
type responder func(command string, forward func() bson.Raw) any

// intercept starts a TCP server that passes each command to respond. Its connection string turns streamed
// heartbeats off, so that every request has exactly one reply.
func intercept(tb testing.TB, addr string, respond responder) string {
	tb.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		tb.Fatalf("imitate: %v", err)
	}
	ctx, stop := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			wg.Go(func() { serve(ctx, client, addr, respond) })
		}
	})
	tb.Cleanup(func() {
		stop()
		_ = listener.Close()
		wg.Wait()
	})
	return "mongodb://" + listener.Addr().String() + "/?directConnection=true&serverMonitoringMode=poll"
}

// serve answers the requests of one connection until either side closes it or ctx ends.
func serve(ctx context.Context, client net.Conn, addr string, respond responder) {
	server, err := net.Dial("tcp", addr)
	if err != nil {
		_ = client.Close()
		return
	}
	closeBoth := func() {
		_ = client.Close()
		_ = server.Close()
	}
	defer closeBoth()
	defer context.AfterFunc(ctx, closeBoth)()
	for request := readMessage(client); request != nil; request = readMessage(client) {
		reply := buildReply(request, server, respond)
		if _, err := client.Write(reply); err != nil || reply == nil {
			return
		}
	}
}

// buildReply returns the reply to a request, or nil if the server connection is closed.
func buildReply(request []byte, server net.Conn, respond responder) []byte {
	exchange := func() []byte {
		_, _ = server.Write(request) // if the write fails, the following read fails too
		return readMessage(server)
	}
	if binary.LittleEndian.Uint32(request[12:]) != opMsg { // the handshake uses OP_QUERY
		return exchange()
	}
	body, err := bson.Marshal(respond(bson.Raw(request[bodyOffset:]).Index(0).Key(), func() bson.Raw {
		reply := exchange()
		return reply[min(len(reply), bodyOffset):]
	}))
	if err != nil {
		return nil
	}
	header := make([]byte, bodyOffset)
	binary.LittleEndian.PutUint32(header, uint32(bodyOffset+len(body)))
	copy(header[8:12], request[4:8]) // responseTo
	binary.LittleEndian.PutUint32(header[12:], opMsg)
	return append(header, body...)
}

// readMessage returns one message of the wire protocol, or nil if the connection is closed.
func readMessage(conn net.Conn) []byte {
	size := make([]byte, 4)
	if _, err := io.ReadFull(conn, size); err != nil {
		return nil
	}
	message := append(size, make([]byte, binary.LittleEndian.Uint32(size)-4)...)
	if _, err := io.ReadFull(conn, message[4:]); err != nil {
		return nil
	}
	return message
}
