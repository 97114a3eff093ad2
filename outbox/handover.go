package outbox

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/storage/runner"
)

// A key's deliveries run one after another, so the commands between two of them decide how fast its backlog drains. The command
// that finishes a delivery therefore also leases the next one, and the bus hands that lease to a worker. This saves the claim's
// query and its write. The order and the pauses are checked after the lease, as in every claim.
//
// A handover needs a free worker, and the runner refuses it while other work waits. The runner also keeps polling, so a key with
// an endless backlog cannot keep the workers from other keys.

// handover is the planned lease of a finished delivery's successor.
type handover struct {
	sub       *subscription
	successor storedDelivery // as it will be once the finishing command has made it pending
	worker    *runner.Reservation[*Delivery]
}

// planHandovers reserves a worker for the successor of each delivery in batch. It reserves none unless it gets them all, because
// a claim that is needed for one successor takes the others at no cost.
func (b *Bus) planHandovers(batch []queuedFinishRequest, now time.Time) (planned []handover) {
	// Behind a router, the lease would be a command of its own, and the order check needs the cluster time of a claim's query.
	if b.store.routing().IsSharded() {
		return nil
	}
	for _, item := range batch {
		d := item.delivery
		if d.successorID == "" {
			continue
		}
		var worker *runner.Reservation[*Delivery]
		if !d.nextInKeyQueueDueAt.IsZero() && !d.nextInKeyQueueDueAt.After(now) {
			worker = item.sub.runner.Reserve()
		}
		if worker == nil {
			for _, h := range planned {
				h.worker.End()
			}
			return nil
		}
		planned = append(planned, handover{sub: item.sub, successor: expectedSuccessor(d), worker: worker})
	}
	return planned
}

func expectedSuccessor(d *Delivery) storedDelivery {
	return storedDelivery{
		id: d.successorID, ref: refInKeyQueue(d.successorID, d.keyQueueName), handlerID: d.Handler,
		eventID: strings.TrimPrefix(d.successorID, d.Handler+":"), orderingKey: d.Message.Key, keyQueueName: d.keyQueueName,
		status: statusPending, dueAt: d.nextInKeyQueueDueAt,
	}
}

// finishAndHandOver finishes the deliveries in batch, and returns once their results are reported. The check of the successors'
// leases continues in the background, so that it does not delay the next batch. The reservations make Run wait for it.
func (b *Bus) finishAndHandOver(batch []queuedFinishRequest, planned []handover, now time.Time) {
	ctx := batch[len(batch)-1].shutdownCtx
	successors := mapSlice(planned, func(h handover) storedDelivery { return h.successor })
	c := &claimOperation{
		Store: b.store, opts: ClaimOptions{LeaseFor: b.cfg.LeaseFor}, poller: b.store.newPoller(false), leasedGroups: map[string]bool{},
	}
	var finished sync.WaitGroup
	finished.Add(1)
	go func() {
		_, err := c.leaseAndCollect(ctx, claimPageResult{}, successors, now, func(token string) (int64, error) {
			defer finished.Done()
			isComplete, err := c.finishAndLease(ctx, finishRequestsOf(batch), successors, now, token)
			if isComplete {
				reportFinishResults(batch, nil)
			} else {
				reportFinishResults(batch, b.finishWithRetries(batch)) // finds out what became of each delivery
			}
			return int64(len(successors)), err // any of them may be leased
		})
		if err != nil {
			b.rateLimitedLog.Warn("outbox: failed to lease the next deliveries of their keys; a claim will take them", "error", err)
		}
		for _, h := range planned {
			h.complete(ctx, c.claimedDeliveries)
		}
	}()
	finished.Wait()
}

// finishAndLease sends the updates of finishDeliveries once, followed by the leases of the successors. It reports whether all of them
// were applied.
func (c *claimOperation) finishAndLease(
	ctx context.Context, requests []finishRequest, successors []storedDelivery, now time.Time, token string,
) (isComplete bool, err error) {
	err = c.prepareFinishRequests(ctx, requests)
	if err != nil {
		return false, err
	}
	var leases []mongo.WriteModel
	for _, d := range successors {
		// The successor has not been read. If it is damaged or was attempted before, it is left to a claim, which reads it first.
		expected := kv("due_at", kv("$lte", now), "attempts", 0, "handler", d.handlerID, "event_id", d.eventID, "key", d.orderingKey,
			"sequence", kv("$type", "long"))
		// The driver would send a statement of updateOne in a separate command.
		leases = append(leases, c.updateEach([]deliveryRef{d.ref}, expected, c.leaseUpdate(token))...)
	}
	matched, err := c.updateDeliveriesInSteps(ctx, c.waitingToPendingUpdates(successorRefs(requests)), c.buildFinishUpdates(requests), leases)
	if err != nil || matched != int64(len(requests)+2*len(successors)) {
		return false, err
	}
	c.unblockDeliveriesAppendedSinceClaim(ctx, requests)
	return true, nil
}

// complete passes the successor to its worker if it is among the leased deliveries. Otherwise it requests a claim.
func (h handover) complete(ctx context.Context, leased []*Delivery) {
	defer h.worker.End()
	i := slices.IndexFunc(leased, func(d *Delivery) bool { return d.ID == h.successor.id })
	if i >= 0 {
		h.sub.reportClaimed(leased[i])
		if h.worker.HandOver(leased[i]) {
			return
		}
		h.sub.Release(ctx, leased[i:i+1], func(*Delivery) { h.sub.Notify() })
	}
	h.sub.runner.Wake("")
}
