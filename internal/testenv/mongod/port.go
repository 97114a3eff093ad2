package mongod

import (
	"errors"
	"math/rand/v2"
	"net"
	"strconv"
	"syscall"
)

// reserveFreePort picks a port below the usual ephemeral range, so that no outgoing connection takes it while a
// killed server is down.
func reserveFreePort() (port int, release func(), err error) {
	for range 100 {
		port = 20000 + rand.IntN(12000)
		release = reservePort(port)
		if release != nil {
			return port, release, nil
		}
	}
	return 0, nil, errors.New("no free port on 127.0.0.1")
}

// reservePort returns nil if the port is in use or reserved. The reservation is a UDP socket with the same number. It
// keeps other test processes from starting a server on the port while this one is killed. It lasts only while release is
// reachable, which suffices, because a server that nobody refers to cannot be restarted.
func reservePort(port int) (release func()) {
	addr := net.JoinHostPort("127.0.0.1", strconv.Itoa(port))
	release = func() {} // a sandbox may forbid UDP
	if socket, err := net.ListenPacket("udp", addr); err == nil {
		release = func() { _ = socket.Close() }
	} else if errors.Is(err, syscall.EADDRINUSE) {
		return nil
	}
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		release()
		return nil
	}
	_ = listener.Close()
	return release
}
