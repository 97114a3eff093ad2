package mongox

import "time"

var StandaloneConcern = standaloneWriteConcern

// SetExpiredTopology caches a reply to hello that has just expired.
func (c *DurableCollection) SetExpiredTopology(standalone bool) {
	c.topology.lastReply.Store(&topologyReply{isStandalone: standalone, sentAt: time.Now().Add(-topologyTTL)})
}
