package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// dataset is a collection of n executions: 100 with a pending event, 100 with a pending spawn, 100 with a due
// timer, 10% with a future timer, and 0.1% with a rare status and a label.
type dataset struct {
	n             int
	smallestN     int // n of the smallest dataset
	label         string
	t             *testbed
	db            string
	store         *mongostore.Store
	harel         *harelStore
	restoreWrites []mongo.WriteModel       // writes that restore the pending events
	outbox        []mongostore.OutboxEntry // the pending events
	deepCursor    string                   // List cursor at 90% of the collection
	deepOffset    int64                    // the same position as an offset, for harel

	recordedStore *mongostore.Store // a second store whose commands are recorded in sent
	sent          *mongotest.Commands
}

const (
	pendingCount = 100 // executions with an event; also the number with a spawn, and with a due timer
	rareStatus   = "PARKED"
	pageSize     = 50
)

// Due timers have fire times between pastTime and sweepTime.
var (
	pastTime  = time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)
	sweepTime = pastTime.AddDate(1, 0, 0)
)

func newDataset(ctx context.Context, t *testbed, n int, label string) (*dataset, error) {
	start := time.Now()
	p := &dataset{n: n, label: label, t: t, db: t.database("sweep_" + label), harel: &harelStore{forceScan: true}}
	p.harel.executions = t.rawCollection(p.db, "executions")
	coll := executionsW1(t, p.db)
	var err error
	if p.store, err = t.openStore(ctx, p.db, mongostore.Config{}); err != nil { // creating indexes before inserting takes half the time
		return nil, err
	}
	templates, err := p.newTemplates(ctx, coll)
	if err != nil {
		return nil, err
	}
	if err := insertAll(ctx, coll, n, templates.document); err != nil {
		return nil, err
	}
	inserted := time.Since(start)
	if err := p.prepareQueries(ctx); err != nil {
		return nil, err
	}
	fmt.Printf("# %d executions: inserted in %s, paged through in %s\n", n,
		inserted.Round(time.Millisecond), (time.Since(start) - inserted).Round(time.Millisecond))
	return p, nil
}

func (p *dataset) drop() { p.t.drop(p.db) }

// labeledOrder is an order that List can find by label.
type labeledOrder struct{ order }

var rareLabels = map[string]string{"waits for": "bob"}

func (*labeledOrder) ExecutionLabels() map[string]string { return rareLabels }

// datasetTemplates holds a template for each kind of document in a dataset.
type datasetTemplates struct {
	n                                      int
	plain, rare, outbox, spawn, due, armed *docTemplate
}

func (p *dataset) newTemplates(ctx context.Context, coll *mongo.Collection) (_ *datasetTemplates, err error) {
	full := fullChanges()
	timer := func(at time.Time) mongostore.Changes {
		return mongostore.Changes{Timers: []mongostore.TimerOp{{Path: timerPath, FireAt: at}}}
	}
	s := &datasetTemplates{n: p.n}
	for _, m := range []struct {
		to     **docTemplate
		status string
		ch     mongostore.Changes
	}{
		{&s.plain, "RUNNING", mongostore.Changes{}}, {&s.rare, rareStatus, mongostore.Changes{}},
		{&s.outbox, "RUNNING", mongostore.Changes{Emits: full.Emits}}, {&s.spawn, "RUNNING", mongostore.Changes{Spawns: full.Spawns}},
		{&s.due, "RUNNING", timer(pastTime)}, {&s.armed, "RUNNING", timer(farFuture)},
	} {
		o := newOrder(newID(), 0)
		o.Status = m.status
		exe := mongostore.Execution(o)
		if m.status == rareStatus {
			exe = &labeledOrder{*o}
		}
		if *m.to, err = newDocTemplate(ctx, coll, p.store, exe, m.ch); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// document returns the k-th document. The kinds are spread evenly and never overlap, because n is a multiple
// of 1,000.
func (s *datasetTemplates) document(k int) (bson.Raw, error) {
	id, apart := nthID(k), s.n/pendingCount
	number := int64(k/apart + 1)
	switch {
	case k%apart == 0:
		return withSeqsFrom(s.outbox.withID(id), number)
	case k%apart == 1:
		return withSeqsFrom(s.spawn.withID(id), number)
	case k%apart == 2:
		return s.due.withIDAndTime(id, float64(pastTime.Unix()+number)), nil
	case k%10 == 3:
		return s.armed.withIDAndTime(id, float64(farFuture.Unix())+float64(k)), nil
	case k%1000 == 5:
		return s.rare.withID(id), nil
	default:
		return s.plain.withID(id), nil
	}
}

// prepareQueries reads the pending events, and pages through the collection to get the cursor at 90%.
func (p *dataset) prepareQueries(ctx context.Context) (err error) {
	if p.outbox, err = p.store.PendingOutbox(ctx, pendingCount); err != nil {
		return err
	}
	if len(p.outbox) != pendingCount {
		return fmt.Errorf("found %d pending events, want %d", len(p.outbox), pendingCount)
	}
	for _, e := range p.outbox {
		var doc struct{ Outbox bson.RawValue }
		if err := p.harel.executions.FindOne(ctx, bson.D{{Key: "_id", Value: e.ExecutionID}}).Decode(&doc); err != nil {
			return err
		}
		p.restoreWrites = append(p.restoreWrites, mongo.NewUpdateOneModel().SetFilter(bson.D{{Key: "_id", Value: e.ExecutionID}}).
			SetUpdate(bson.D{{Key: "$set", Value: bson.D{{Key: "outbox", Value: doc.Outbox}}}}))
	}
	p.deepOffset = int64(p.n / 10 * 9)
	for walked := 0; walked < int(p.deepOffset); {
		page, err := p.store.List(ctx, mongostore.ListOptions{Limit: p.n / 100, Cursor: p.deepCursor})
		if err != nil {
			return err
		}
		p.deepCursor = page.Next
		walked += len(page.Items)
	}
	return nil
}

// restoreEvents makes the acknowledged events pending again.
func (p *dataset) restoreEvents(ctx context.Context) error {
	_, err := p.harel.executions.BulkWrite(ctx, p.restoreWrites, options.BulkWrite().SetOrdered(false))
	return err
}

// openRecordedStore opens a second store whose commands are recorded in p.sent.
func (p *dataset) openRecordedStore() (done func(), err error) {
	p.sent = &mongotest.Commands{}
	other, err := newTestbed(p.t.topology, p.t.uri, options.Client().SetMonitor(p.sent.Monitor()))
	if err != nil {
		return nil, err
	}
	p.recordedStore, err = mongostore.New(other.client, mongostore.Config{Database: p.db, WriteConcern: p.t.storeConcern})
	return other.close, err
}
