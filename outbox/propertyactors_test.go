package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

var errOnPurpose = errors.New("aborted on purpose")

// runPublisher publishes until the process crashes.
func runPublisher(p *process) {
	p.arm(randomCrashPlan(p.rnd, 100))
	if p.chance(40) {
		p.arm(randomCrashPlan(p.rnd, 10, "commitTransaction", "insert", "aggregate", "find"))
	}
	for p.ctx.Err() == nil {
		p.publish()
		p.pause(50*time.Millisecond, 500*time.Millisecond)
	}
}

// publish runs one transaction of a random kind.
func (p *process) publish() {
	msgs, again := p.randomMessages()
	before, after, aborts := time.Duration(0), time.Duration(0), p.chance(10)
	switch slow := time.Duration(p.rnd.IntN(1000)) * time.Millisecond; p.rnd.IntN(6) {
	case 0:
		before = slow
	case 1:
		after = slow
	}
	parts := [][]outbox.Message{msgs}
	if n := p.rnd.IntN(2 * len(msgs)); n > 0 && n < len(msgs) {
		parts = [][]outbox.Message{msgs[:n], msgs[n:]}
	}
	ctx, cancel := context.WithTimeout(p.ctx, publishTimeout)
	defer cancel()
	orders := p.client.Database(p.database).Collection("orders")
	work := func(ctx context.Context) error {
		if before > 0 { // the write opens the snapshot
			if _, err := orders.InsertOne(ctx, bson.D{{Key: "event", Value: msgs[0].ID}}); err != nil {
				return err
			}
			sleepCtx(ctx, before)
		}
		for _, part := range parts {
			if err := p.store.Append(ctx, part...); err != nil {
				return err
			}
		}
		sleepCtx(ctx, after)
		if aborts {
			return errOnPurpose
		}
		return nil
	}
	run := p.store.Transaction
	if p.chance(40) {
		run = p.callerManagedTxn
	}
	published := p.h.beginPublish(msgs, again)
	switch err := run(ctx, work); {
	case err == nil:
		published(acknowledged)
	case errors.Is(err, mongostore.ErrUnknownOutcome):
		p.countError("publish", errors.New("unknown outcome"))
	default:
		published(rejected)
		if !p.isDead() && !errors.Is(err, errOnPurpose) {
			p.countError("publish", err)
		}
	}
}

// randomMessages returns new events, mostly of one key. Sometimes it also repeats a recently published event,
// possibly with more handlers; again holds the IDs of the repeats.
func (p *process) randomMessages() (msgs []outbox.Message, again map[string]bool) {
	again = map[string]bool{}
	if p.chance(10) {
		if recent := p.h.recent(republishWindow); len(recent) > 0 {
			m := recent[p.rnd.IntN(len(recent))]
			if p.chance(50) {
				m.Handlers = slices.Clone(propertyHandlers)
			}
			msgs, again[m.ID] = append(msgs, m), true
		}
	}
	n, key := 1, p.randomKey()
	if p.chance(55) {
		n = 2 + p.rnd.IntN(4)
	}
	for range n {
		if p.chance(5) {
			key = p.randomKey()
		}
		m := outbox.Message{
			ID: fmt.Sprintf("e%d", p.propertyWorld.events.Add(1)), Type: "happened", Key: key,
			Payload: map[string]any{"by": p.name}, Handlers: p.randomHandlers(70),
		}
		if p.chance(7) {
			m.NotBefore = time.Now().Add(time.Duration(p.rnd.IntN(800)) * time.Millisecond)
		}
		msgs = append(msgs, m)
	}
	return msgs, again
}

// callerManagedTxn runs work in a transaction without Store.Transaction, retrying transient errors.
func (p *process) callerManagedTxn(ctx context.Context, work func(ctx context.Context) error) error {
	sess, err := p.client.StartSession()
	if err != nil {
		return err
	}
	defer sess.EndSession(context.WithoutCancel(ctx))
	for {
		err := p.callerManagedAttempt(ctx, sess, work)
		var labeled mongo.LabeledError
		if err == nil || ctx.Err() != nil || !errors.As(err, &labeled) || !labeled.HasErrorLabel("TransientTransactionError") {
			return err
		}
		p.pause(time.Millisecond, 30*time.Millisecond)
	}
}

func (p *process) callerManagedAttempt(ctx context.Context, sess *mongo.Session, work func(ctx context.Context) error) error {
	opts := options.Transaction() // uses the client's defaults half of the time
	if p.chance(50) {
		opts.SetReadConcern(readconcern.Snapshot())
	}
	if err := sess.StartTransaction(opts); err != nil {
		return err
	}
	if err := work(mongo.NewSessionContext(ctx, sess)); err != nil {
		ending, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		_ = sess.AbortTransaction(ending) // the server eventually aborts it anyway
		return err
	}
	err := sess.CommitTransaction(ctx)
	var labeled mongo.LabeledError
	if err != nil && (!errors.As(err, &labeled) || !labeled.HasErrorLabel("TransientTransactionError")) {
		return fmt.Errorf("%w: %w", mongostore.ErrUnknownOutcome, err)
	}
	return err
}

// runCrashingClaimer runs a claimer that crashes during the crash window of a cycle, often while finishing a
// lease.
func runCrashingClaimer(p *process) {
	rnd := rand.New(rand.NewPCG(p.rnd.Uint64(), 0)) // p.rnd is used by the claimer's goroutine
	p.wg.Go(func() {
		for p.ctx.Err() == nil {
			at := crashWindowStart + time.Duration(rnd.Int64N(int64(crashWindow)))
			sleepCtx(p.ctx, p.untilCycle(0, at))
			p.arm(randomCrashPlan(rnd, 3, "update", "update", "update", "aggregate", ""))
			sleepCtx(p.ctx, crashWindow)
			p.arm(crashPlan{}) // the crash window of this cycle has passed
			sleepCtx(p.ctx, p.untilCycle(1, 0))
		}
	})
	runClaimer(p)
}

// runClaimer claims and handles deliveries until the process crashes.
func runClaimer(p *process) {
	for p.ctx.Err() == nil {
		called := p.h.now()
		ds, err := p.store.Claim(p.ctx, outbox.ClaimOptions{
			Handlers: p.randomHandlers(60), Limit: 1 + p.rnd.IntN(10),
			LeaseFor: time.Duration(300+p.rnd.IntN(500)) * time.Millisecond,
		})
		if err != nil {
			if p.ctx.Err() == nil {
				p.countError("claim", err)
			}
			p.pause(0, 20*time.Millisecond)
			continue
		}
		p.claims.Add(int64(len(ds)))
		if ids := slices.Sorted(slices.Values(idsOf(ds))); len(slices.Compact(ids)) < len(ds) {
			p.h.violate("one claim returned a delivery twice: %v", idsOf(ds))
		}
		holds := p.h.recordClaim(p.name, called, ds)
		p.pause(0, 40*time.Millisecond)
		for len(ds) > 0 && p.ctx.Err() == nil {
			n := 1 + p.rnd.IntN(len(ds))
			p.handle(ds[:n], holds[:n])
			ds, holds = ds[n:], holds[n:]
		}
	}
}

// handle finishes the leases in a randomly chosen way, or abandons them.
func (p *process) handle(ds []*outbox.Delivery, holds []*heldClaim) {
	switch n := p.rnd.IntN(100); {
	case n < 50:
		p.complete(ds, holds)
	case n < 65:
		p.completeInTxn(ds, holds)
	case n < 90:
		for i := range ds {
			p.handleOne(ds[i], holds[i])
		}
	case n < 96:
		p.pause(200*time.Millisecond, 1200*time.Millisecond) // usually outlasts the lease
		p.complete(ds, holds)
	}
}

func (p *process) handleOne(d *outbox.Delivery, l *heldClaim) {
	cause := errors.New("on purpose")
	switch p.rnd.IntN(4) {
	case 0:
		p.checkLeaseError("retry", p.recordFinish("retry", l, func() error {
			return p.store.Retry(p.ctx, d, time.Duration(p.rnd.IntN(300))*time.Millisecond, cause)
		}), l)
	case 1:
		p.checkLeaseError("release", p.recordFinish("release", l, func() error { return p.store.Release(p.ctx, d) }), l)
	case 2:
		p.checkLeaseError("bury", p.recordFinish("bury", l, func() error { return p.store.Bury(p.ctx, d, cause) }), l)
	case 3:
		p.extend(d, l)
		p.pause(0, 100*time.Millisecond)
		p.complete([]*outbox.Delivery{d}, []*heldClaim{l})
	}
}

func (p *process) extend(d *outbox.Delivery, l *heldClaim) {
	err := p.store.Extend(p.ctx, d, time.Duration(300+p.rnd.IntN(500))*time.Millisecond)
	if err == nil {
		p.h.recordExtend(l, d.Until)
	}
	p.checkLeaseError("extend", err, l)
}

// checkLeaseError reports a violation if an unexpired lease was lost. A requeue in the same key queue is exempt:
// requeuing the delivery itself or a predecessor can end a lease.
func (p *process) checkLeaseError(what string, err error, holds ...*heldClaim) {
	if err == nil {
		return
	}
	now := p.h.at(time.Now()) // leases end by the wall clock
	var lost *mongostore.LeaseLostError
	switch {
	case errors.As(err, &lost):
		for _, l := range holds {
			if slices.Contains(lost.IDs, l.id) && now < p.h.leaseEnd(l)-20*time.Millisecond && !p.h.hasRecentRequeue(l) {
				p.h.violate("lease lost: %s of %s, claimed at %s until %s, was rejected at %s: %s", what, l.id, l.returned, p.h.leaseEnd(l), now, err.Error())
			}
		}
	case p.ctx.Err() == nil:
		p.countError(what, err)
	}
}

// recordFinish runs a call that may finish a lease, and records its outcome.
func (p *process) recordFinish(what string, l *heldClaim, call func() error) error {
	ended := p.h.beginFinish(what, l)
	err := call()
	switch {
	case err == nil:
		ended(acknowledged)
	case errors.Is(err, mongostore.ErrLeaseLost) && what != "bury": // after a requeue, an applied Bury can also return ErrLeaseLost
		ended(rejected)
	}
	return err
}

// complete completes the deliveries in one call, sometimes passing only their IDs and tokens.
func (p *process) complete(ds []*outbox.Delivery, holds []*heldClaim) {
	if p.chance(15) {
		ds = slices.Clone(ds)
		for i, d := range ds {
			ds[i] = &outbox.Delivery{ID: d.ID, Token: d.Token}
		}
	}
	p.checkLeaseError("complete", p.recordComplete(holds, func() error { return p.store.Complete(p.ctx, ds...) }), holds...)
	if p.chance(5) {
		p.reuseToken(ds[0], holds[0])
	}
}

// recordComplete runs a batch completion and records the outcome for each delivery.
func (p *process) recordComplete(holds []*heldClaim, call func() error) error {
	ended := p.h.beginFinish("complete", holds...)
	err := call()
	var lost *mongostore.LeaseLostError
	switch {
	case err == nil:
		ended(acknowledged)
	case errors.As(err, &lost):
		ended(acknowledged, lost.IDs...)
	}
	return err
}

// reuseToken finishes a lease a second time. Only a repeat of the same operation may succeed, and it must
// have no effect.
func (p *process) reuseToken(d *outbox.Delivery, l *heldClaim) {
	what := []string{"complete", "retry", "release", "bury"}[p.rnd.IntN(4)]
	_ = p.recordFinish(what, l, func() error { // the checker verifies acknowledged calls
		switch what {
		case "complete":
			return p.store.Complete(p.ctx, d)
		case "retry":
			return p.store.Retry(p.ctx, d, 0, nil)
		case "release":
			return p.store.Release(p.ctx, d)
		}
		return p.store.Bury(p.ctx, d, nil)
	})
}

// completeInTxn completes the deliveries in a transaction that may also be slow, publish or abort.
func (p *process) completeInTxn(ds []*outbox.Delivery, holds []*heldClaim) {
	aborts, slow := p.chance(15), time.Duration(0)
	if p.chance(50) {
		slow = time.Duration(p.rnd.IntN(150)) * time.Millisecond
	}
	var msgs []outbox.Message
	published := func(outcome) {}
	if p.chance(20) {
		var again map[string]bool
		msgs, again = p.randomMessages()
		published = p.h.beginPublish(msgs, again)
	}
	run := p.store.Transaction
	if p.chance(30) {
		run = p.callerManagedTxn
	}
	ctx, cancel := context.WithTimeout(p.ctx, publishTimeout)
	defer cancel()
	ended := p.h.beginFinish("complete", holds...)
	err := run(ctx, func(ctx context.Context) error {
		if err := p.store.Complete(ctx, ds...); err != nil {
			return err
		}
		if len(msgs) > 0 {
			if err := p.store.Append(ctx, msgs...); err != nil {
				return err
			}
		}
		sleepCtx(ctx, slow)
		if aborts {
			return errOnPurpose
		}
		return nil
	})
	switch {
	case err == nil:
		ended(acknowledged)
		published(acknowledged)
	case !errors.Is(err, mongostore.ErrUnknownOutcome):
		ended(rejected)
		published(rejected)
	}
	if !errors.Is(err, errOnPurpose) {
		p.checkLeaseError("complete in a transaction", err, holds...)
	}
}

// runRequeuer requeues dead letters until the process crashes.
func runRequeuer(p *process) {
	p.arm(randomCrashPlan(p.rnd, 60, "find", "update", "aggregate"))
	for p.ctx.Err() == nil {
		page, err := p.store.List(p.ctx, outbox.ListOptions{Status: "dead", Limit: 50})
		if err == nil && len(page.Items) > 0 {
			p.requeueOne(page.Items[p.rnd.IntN(len(page.Items))])
		}
		p.pause(20*time.Millisecond, 150*time.Millisecond)
	}
}

func (p *process) requeueOne(d outbox.Delivery) {
	requeued := p.h.beginRequeue(d.ID, heldClaim{id: d.ID, handler: d.Handler, key: d.Message.Key}.keyQueue())
	n, err := p.store.Requeue(p.ctx, d.ID)
	switch {
	case n == 1:
		requeued(acknowledged)
		p.requeues.Add(1)
	case err == nil:
		requeued(rejected)
	}
	if p.ctx.Err() == nil {
		p.countError("requeue", err)
	}
}

// runBurier dead-letters pending deliveries without claiming them. It never crashes, because its lease would last 30 s.
func runBurier(p *process) {
	for n := 0; p.ctx.Err() == nil; n++ {
		page, err := p.store.List(p.ctx, outbox.ListOptions{Status: "pending", Limit: 50})
		if err == nil && len(page.Items) > 0 {
			id := page.Items[p.rnd.IntN(len(page.Items))].ID
			bury := func() error { return p.store.Bury(context.WithoutCancel(p.ctx), &outbox.Delivery{ID: id}, nil) }
			if p.recordFinish("bury", &heldClaim{id: id, token: fmt.Sprint(noTokenPrefix, n)}, bury) == nil {
				p.burials.Add(1)
			}
		}
		p.pause(50*time.Millisecond, 300*time.Millisecond)
	}
}

// noTokenPrefix begins the token under which the history records a Bury that had none.
const noTokenPrefix = "none-"

// runPurger purges old finished deliveries until the process crashes.
func runPurger(p *process) {
	p.arm(randomCrashPlan(p.rnd, 150))
	for p.ctx.Err() == nil {
		before := time.Now().Add(-purgeAge)
		n, err := p.store.Purge(p.ctx, outbox.PurgeOptions{CompletedBefore: before, DeadBefore: before, Batch: 1 + p.rnd.IntN(60)})
		p.purged.Add(n)
		if p.ctx.Err() == nil {
			p.countError("purge", err)
		}
		p.pause(20*time.Millisecond, 400*time.Millisecond)
	}
}
