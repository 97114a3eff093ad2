package faults_test

import (
	"bufio"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"strconv"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/outbox"
)

const (
	shopDatabase                    = "shop"
	tallyCollection, rawCollection  = "tally", "raw"
	sharedHandler                   = "mailer"
	shopWorkers, packingConcurrency = 3, 4
	tickInterval                    = 2 * time.Second
)

// shop is the application that each process of TestAcrossHosts has. All its settings are the defaults.
type shop struct {
	db     *mongo.Database
	store  *mongostore.Store
	engine *flow.Engine
	events *outbox.Store
	bus    *outbox.Bus

	orders  *flow.Workflow[shopOrder, bool]
	packing *flow.Workflow[int, bool]
	queue   *flow.Workflow[int, bool]
}

// shopOrder is the input of a saga.
type shopOrder struct {
	ID        string
	IsRefused bool          // by the carrier, so that the order fails
	Delay     time.Duration // before the shipment, so that a cancellation can arrive
}

type shopEvent struct{}

func (shopEvent) EventType() string { return "shop.event" }

// ownHandler is the handler that only one worker executes. Another worker could otherwise hide that its bus hangs.
func ownHandler(worker int) string { return fmt.Sprint("audit-", worker) }

// openShop uses a new client. The shop executes the handlers of the given worker, if that is not negative.
func openShop(uri string, worker int) (*shop, error) {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return nil, err
	}
	log := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError})).With("worker", worker)
	cfg := mongostore.Config{Database: shopDatabase, Logger: log}
	if os.Getenv(envHostsBug) == writeConcernBug {
		cfg.WriteConcern = writeconcern.W1()
	}
	s := &shop{db: client.Database(shopDatabase, options.Database().SetWriteConcern(writeconcern.Majority()))}
	if s.store, err = mongostore.New(client, cfg); err != nil {
		return nil, err
	}
	s.engine, err = flow.New(s.store, flow.Options{
		Limits: map[string]flow.Limit{workLimit: {Total: flow.Quota{Concurrency: packingConcurrency}}},
		Interceptor: func(ctx context.Context, step flow.StepInfo, next func(context.Context) error) error {
			return next(context.WithValue(ctx, attemptNumberKey{}, step.Attempt))
		},
	})
	if err != nil {
		return nil, err
	}
	if s.events, err = outbox.New(client, outbox.Config{Database: shopDatabase, Logger: log}); err != nil {
		return nil, err
	}
	if s.bus, err = outbox.NewBus(s.events, outbox.BusConfig{}); err != nil {
		return nil, err
	}
	s.registerWorkflows()
	return s, s.subscribe(worker)
}

func (s *shop) registerWorkflows() {
	action := func(do, undo string) *flow.Action[shopOrder, bool] {
		return flow.RegisterAction(s.engine, do,
			func(ctx context.Context, o shopOrder) (bool, error) {
				return true, callBankInStep(ctx, do, o.ID, o.IsRefused && do == shipService)
			},
			func(ctx context.Context, o shopOrder, _ bool) error { return callBankInStep(ctx, undo, o.ID, false) })
	}
	charge, ship := action(chargeService, refundService), action(shipService, recallService)
	s.orders = flow.Register(s.engine, "order", func(c *flow.Context, o shopOrder) (bool, error) {
		_, err := charge.Do(c, "charge", o)
		if err == nil && o.Delay > 0 {
			err = flow.Sleep(c, "delay", o.Delay)
		}
		if err != nil {
			return false, err
		}
		return ship.Do(c, "ship", o)
	})
	s.packing = flow.Register(s.engine, "packing", packParcels)
	s.queue = flow.Register(s.engine, "queue", numberRequests)
	ticks := flow.Register(s.engine, "tick", func(c *flow.Context, at int64) (bool, error) {
		return true, flow.Do(c, "tick", func(ctx context.Context) error { return callBankInStep(ctx, tickService, fmt.Sprint(at), false) })
	})
	next := func(t time.Time) time.Time { return t.Truncate(tickInterval).Add(tickInterval) }
	ticks.ScheduleWith("tick", next, time.Time.Unix, flow.ScheduleOptions{CatchUp: time.Hour})
}

// packParcels executes parallel steps under the limit.
func packParcels(c *flow.Context, parcels int) (bool, error) {
	activation := rand.Text()
	return true, flow.ForEach(c, make([]struct{}, parcels), parcels, func(c *flow.Context, i int, _ struct{}) error {
		a := timedAttempt{Run: c.RunID(), Step: strconv.Itoa(i), Limit: workLimit, Activation: activation}
		return flow.Do(c, a.Step, func(ctx context.Context) error {
			end := measure(ctx, a)
			time.Sleep(300 * time.Millisecond)
			err := callBankInStep(ctx, packService, a.Run+"/"+a.Step, false)
			end(err)
			return err
		}, flow.StepOptions{Ticket: flow.Ticket{Limit: workLimit}})
	})
}

// numberRequests answers each request with the number of requests that it has applied.
func numberRequests(c *flow.Context, applied int) (bool, error) {
	for range requestsPerGeneration {
		if err := flow.Answer(c, appendRequest, 0, func(string) int { applied++; c.SetState(applied); return applied }); err != nil {
			return false, err
		}
	}
	return false, flow.ContinueAsNew(applied)
}

func callBankInStep(ctx context.Context, service, subject string, mustRefuse bool) error {
	key := flow.IdempotencyKey(ctx)
	if os.Getenv(envHostsBug) == randomKeysBug {
		key = rand.Text()
	}
	return callBank(ctx, url.Values{"service": {service}, "subject": {subject}, "key": {key}, "refuse": {strconv.FormatBool(mustRefuse)}})
}

func (s *shop) subscribe(worker int) error {
	type handler = func(context.Context, outbox.Event[shopEvent]) error
	notify := func(name string) handler {
		return func(ctx context.Context, e outbox.Event[shopEvent]) error {
			return callBank(ctx, url.Values{"service": {name}, "subject": {e.ID}, "key": {name + e.ID}, "handler": {"true"}})
		}
	}
	tally := func(ctx context.Context, e outbox.Event[shopEvent]) error {
		_, err := s.db.Collection(tallyCollection).UpdateByID(ctx, e.ID, bson.M{"$inc": bson.M{"times": 1}}, upsert)
		return err
	}
	err := errors.Join(
		outbox.Subscribe(s.bus, sharedHandler, notify(sharedHandler), outbox.SubscribeOptions{}),
		outbox.Subscribe(s.bus, tallyCollection, tally, outbox.SubscribeOptions{Transactional: true}),
	)
	for i := range shopWorkers {
		var own handler
		if i == worker {
			own = notify(ownHandler(i))
		}
		err = errors.Join(err, outbox.Subscribe(s.bus, ownHandler(i), own, outbox.SubscribeOptions{}))
	}
	return err
}

// runShopWorker is the main function of a worker process. It starts an order for each line of its input, without a retry.
func runShopWorker(uri string, worker int) error {
	s, err := openShop(uri, worker)
	if err != nil {
		return err
	}
	ended := make(chan error)
	go func() { ended <- s.engine.Run(context.Background()) }()
	go func() { ended <- s.bus.Run(context.Background()) }()
	go func() {
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			go s.startOnce(lines.Text())
		}
	}()
	return <-ended
}

func (s *shop) startOnce(id string) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	_, err := s.orders.Start(ctx, id, shopOrder{ID: id})
	reportOutcome(id, succeeded, err)
}
