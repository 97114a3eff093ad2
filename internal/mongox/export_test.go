package mongox

import "time"

var StandaloneConcern = onStandalone

// SetExpiredTopology caches a reply to hello that has just expired.
func (c *DurableCollection) SetExpiredTopology(standalone bool) {
	c.server.last.Store(&topologyReply{standalone: standalone, at: time.Now().Add(-topologyTTL)})
}
