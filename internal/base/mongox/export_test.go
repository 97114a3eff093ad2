package mongox

import "time"

var StandaloneConcern = standaloneWriteConcern

// SetExpiredTopology caches a reply to hello that has just expired.
func (c *DurableCollection) SetExpiredTopology(standalone bool) {
	c.topology.last.Store(&observedTopology{ServerInfo{Standalone: standalone, SupportsSessions: true}, time.Now().Add(-topologyTTL)})
}
