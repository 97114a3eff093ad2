package proxy

import (
	"net"
	"sync"
	"time"
)

// proxyConn is one client connection through the proxy. One goroutine forwards requests and another forwards
// replies.
type proxyConn struct {
	p      *Proxy
	number int
	client net.Conn
	server net.Conn
	done   chan struct{} // closed when both sockets are closed
	once   sync.Once

	mu           sync.Mutex
	pending      map[int32]*Message // requests awaiting a reply, keyed by the reply's responseTo
	duplicated   map[int32]bool     // IDs of requests sent twice whose first reply has not arrived
	clientClosed bool
}

// close closes the client and server sockets.
func (c *proxyConn) close() {
	c.once.Do(func() {
		_ = c.client.Close()
		_ = c.server.Close()
		close(c.done)
	})
}

// closeClient closes the client socket. The server socket stays open until all pending requests are answered,
// because the server may abort the command of a disconnected client.
func (c *proxyConn) closeClient() {
	_ = c.client.Close()
	c.mu.Lock()
	c.clientClosed = true
	c.mu.Unlock()
	c.closeIfIdle()
}

func (c *proxyConn) closeIfIdle() {
	c.mu.Lock()
	idle := c.clientClosed
	for _, m := range c.pending {
		idle = idle && m.isBackground()
	}
	c.mu.Unlock()
	if idle {
		c.close()
	}
}

func (c *proxyConn) forwardRequests() {
	for {
		f, err := readFrame(c.client)
		if err != nil {
			c.closeClient()
			return
		}
		m, ok := c.trackRequest(f)
		if !ok {
			c.close()
			return
		}
		action := c.p.applyHook(&c.p.onRequest, &c.p.requests, m)
		switch action.kind {
		case actionCut:
			c.close()
			return
		case actionDrop:
			c.forgetRequest(f.requestID)
			continue
		case actionReject:
			c.forgetRequest(f.requestID)
			_, _ = c.client.Write(f.answer(*action.reply)) // if the write fails, the next read fails too
			continue
		case actionReplace:
			f.raw = newMessage(f.requestID, 0, *action.request)
		case actionStrand:
			_ = c.client.Close()
		}
		if !c.waitForAction(action) {
			return
		}
		if action.kind == actionTwice {
			c.mu.Lock()
			c.duplicated[f.requestID] = true
			c.mu.Unlock()
			f.raw = append(f.raw, f.raw...)
		}
		if _, err := c.server.Write(f.raw); err != nil {
			c.close()
			return
		}
	}
}

// trackRequest parses a client frame and records that a reply is expected. It returns false if the frame
// cannot be parsed.
func (c *proxyConn) trackRequest(f frame) (*Message, bool) {
	m := &Message{Conn: c.number}
	switch f.opCode {
	case opMsg:
		body, err := f.body()
		if err != nil {
			c.p.tb.Errorf("proxy: %v", err)
			return nil, false
		}
		m.Request = body
		m.Command = commandName(body)
	case opQuery:
		m.Command = "hello" // the driver uses OP_QUERY only for the handshake
	case opCompressed:
		c.p.tb.Error(errCompressed)
		return nil, false
	default:
		c.p.tb.Errorf("proxy: unsupported opcode %d in request", f.opCode)
		return nil, false
	}
	if !IsNotifierCommand(m.Request) {
		c.p.mu.Lock()
		c.p.commandCounts[m.Command]++
		m.N = c.p.commandCounts[m.Command]
		c.p.mu.Unlock()
	}
	if f.flags()&moreToCome == 0 { // a request with moreToCome gets no reply
		c.mu.Lock()
		c.pending[f.requestID] = m
		c.mu.Unlock()
	}
	return m, true
}

// forgetRequest removes a request from the pending requests.
func (c *proxyConn) forgetRequest(requestID int32) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.pending, requestID)
}

func (c *proxyConn) forwardReplies() {
	defer c.close()
	for {
		f, err := readFrame(c.server)
		if err != nil {
			return
		}
		if c.isFirstOfTwoReplies(f) {
			continue
		}
		m := c.matchReply(f)
		action := c.p.applyHook(&c.p.onReply, &c.p.replies, m)
		switch action.kind {
		case actionCut, actionStrand:
			return
		case actionDrop:
			c.closeIfIdle()
			continue
		}
		if !c.waitForAction(action) {
			return
		}
		if action.kind == actionTwice {
			f.raw = append(f.raw, f.raw...)
		}
		if _, err := c.client.Write(f.raw); err != nil {
			c.closeClient()
			continue
		}
		c.closeIfIdle()
	}
}

// isFirstOfTwoReplies reports whether f is the first reply to a request that was sent twice, and clears that
// record.
func (c *proxyConn) isFirstOfTwoReplies(f frame) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	first := c.duplicated[f.responseTo]
	delete(c.duplicated, f.responseTo)
	return first
}

// matchReply returns the message for a server frame, paired with the request that the frame answers.
func (c *proxyConn) matchReply(f frame) *Message {
	c.mu.Lock()
	request := c.pending[f.responseTo]
	delete(c.pending, f.responseTo)
	if request != nil && f.flags()&moreToCome != 0 {
		c.pending[f.requestID] = request // the next streamed reply has this reply's ID as responseTo
	}
	c.mu.Unlock()
	if request == nil || f.opCode != opMsg {
		return &Message{Command: "hello", Conn: c.number}
	}
	m := *request
	body, err := f.body()
	if err != nil {
		c.p.tb.Errorf("proxy: cannot parse reply to %s: %v", m.Command, err)
	}
	m.Reply = body
	return &m
}

// waitForAction blocks for the action's delay or until its release. It returns false if the connection closes
// first.
func (c *proxyConn) waitForAction(action Action) bool {
	switch action.kind {
	case actionDelay:
		timer := time.NewTimer(action.delay)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-c.done:
			return false
		}
	case actionHold, actionStrand:
		select {
		case <-action.release:
		case <-c.done:
			return false
		}
	}
	return true
}
