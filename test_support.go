package mongostore

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/batch"
)

// This file lets the tests of other packages control a Store's timeouts and batches.

// ExtendClaimTimeout gives all of Config.OpTimeout to each poll of the shards, and to each write that takes or releases leases.
// Tests call it before they use the store, because a claim that times out sends more commands and returns fewer leases.
func (q adminQueries) ExtendClaimTimeout() {
	q.claims.lockWait = q.cfg.OpTimeout
	q.claims.minPollTimeout = q.cfg.OpTimeout
}

// ExtendNextClaimTimeout extends only the timeout of a claim's writes, which adapts to the server again after one write.
func (q adminQueries) ExtendNextClaimTimeout() { q.claims.extendTimeoutForClaimRetry(true) }

// ResetBatchers lets a test decide when queued calls are sent. No call may be in flight.
func (q adminQueries) ResetBatchers(cfg batch.Config) { q.initBatchers(cfg) }

// SetInsertBatcher lets a test intercept first commits. No call may be in flight.
func (q adminQueries) SetInsertBatcher(g *batch.Group[bson.Raw, bool]) { q.insertBatcher = g }

// QueuedCalls returns the number of loads and commits that wait for a shared command.
func (q adminQueries) QueuedCalls() int {
	return q.loadBatcher.QueueLen() + q.insertBatcher.QueueLen() + q.updateBatcher.QueueLen() + q.secondUpdateBatcher.QueueLen()
}
