package mongox

import "time"

var StandaloneConcern = standaloneWriteConcern

// SetExpiredTopology caches a reply to hello that has just expired.
func (c *DurableCollection) SetExpiredTopology(standalone bool) {
	c.topology.last.Store(&observedTopology{ServerInfo{Standalone: standalone, SupportsSessions: true}, time.Now().Add(-topologyTTL)})
}

// StartConnectionCheck starts a check as a command's timeout does.
func (p *Pool) StartConnectionCheck(opTimeout time.Duration) { p.startConnectionCheck(opTimeout) }

// AwaitConnectionCheck waits for the end of the latest check.
func (p *Pool) AwaitConnectionCheck() {
	p.connectionCheck.mu.Lock()
	ended := p.connectionCheck.ended
	p.connectionCheck.mu.Unlock()
	<-ended
}
