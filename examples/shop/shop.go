package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/examples/internal/harness"
	"github.com/execstore/mongostore/outbox"
)

const (
	progressInterval = 100 * time.Millisecond
	stallTimeout     = 30 * time.Second // the run fails if nothing is delivered for this long
)

// shop drives the demo: it monitors progress, kills workers and requeues the dead letter.
type shop struct {
	cfg    config
	db     *mongo.Database
	store  *outbox.Store
	fleet  *harness.Fleet[Counts]
	screen *harness.Screen
	rng    *rand.Rand
	reaper *reaper

	kills        int
	requeued     outbox.Delivery // the dead letter, as listed before the requeue
	lastProgress time.Time       // when a delivery last completed
	completed    int64
	placed       int64
	maxWaiting   int64 // highest number of deliveries queued behind another one
}

// failingOrder returns the number of the order whose email fails: an accepted order halfway through the run.
func failingOrder(cfg config) int {
	n := cfg.Orders / 2
	for range 2 {
		if _, declined := planOrder(cfg, n); !declined {
			break
		}
		n--
	}
	return n
}

func openShop(ctx context.Context, cfg config, client *mongo.Client, out *harness.Screen) (*shop, error) {
	store, err := openStore(cfg, client)
	if err != nil {
		return nil, err
	}
	if err := store.Setup(ctx); err != nil {
		return nil, err
	}
	db := client.Database(cfg.Database)
	// Create the collections first: transactions conflict if they create the same one concurrently.
	for _, name := range []string{"orders", "customers", "revenue", "mailboxes"} {
		if err := db.CreateCollection(ctx, name); err != nil {
			return nil, err
		}
	}
	_, err = db.Collection("orders").Indexes().CreateOne(ctx, mongo.IndexModel{Keys: bson.D{{Key: "desk", Value: 1}, {Key: "_id", Value: 1}}})
	if err != nil {
		return nil, err
	}
	if _, err := db.Collection("broken").InsertOne(ctx, bson.D{{Key: "_id", Value: orderID(failingOrder(cfg))}}); err != nil {
		return nil, err
	}
	return &shop{cfg: cfg, db: db, store: store, fleet: newFleet(cfg), screen: out, rng: rand.New(rand.NewPCG(cfg.Seed, 0)), reaper: &reaper{admin: client.Database("admin")}}, nil
}

// run runs the workers until all events are delivered. The workers have exited when it returns.
func (s *shop) run(ctx context.Context) error {
	began := time.Now()
	err := s.fleet.Start()
	if err == nil {
		err = s.runUntil(ctx, s.isDrainedExceptDead)
	}
	if err == nil {
		err = s.requeueDeadLetter(ctx)
	}
	if err == nil {
		err = s.runUntil(ctx, s.isDrained)
	}
	s.fleet.Stop()
	if err != nil {
		s.screen.Line("  stopped after %d deliveries; all workers have exited", s.completed)
		return err
	}
	s.screen.Line("  all %d deliveries completed in %.1f s; all workers have exited", s.completed, time.Since(began).Seconds())
	return nil
}

// runUntil shows progress and kills workers until reached returns true.
func (s *shop) runUntil(ctx context.Context, reached func(outbox.Stats) bool) error {
	s.lastProgress = time.Now()
	for {
		stats, err := s.store.Stats(ctx)
		if err != nil {
			return err
		}
		if s.placed, err = s.db.Collection("orders").CountDocuments(ctx, bson.D{}); err != nil {
			return err
		}
		if stats.Completed > s.completed {
			s.completed = stats.Completed
			s.lastProgress = time.Now()
		}
		s.maxWaiting = max(s.maxWaiting, stats.Waiting)
		s.screen.Progress("  %d/%d orders placed · %d delivered, %d due or running, %d waiting behind others, %d dead",
			s.placed, acceptedCount(s.cfg), stats.Completed, stats.Pending+stats.Processing, stats.Waiting, stats.Dead)
		if reached(stats) {
			return nil
		}
		if time.Since(s.lastProgress) > stallTimeout {
			return fmt.Errorf("nothing was delivered for %v: %d of %d orders placed, %+v", stallTimeout, s.placed, acceptedCount(s.cfg), stats)
		}
		if err := s.killWorkers(); err != nil {
			return err
		}
		if err := s.reaper.reap(ctx); err != nil {
			return err
		}
		if err := s.fleet.Sleep(ctx, progressInterval); err != nil {
			return err
		}
	}
}

// isDrainedExceptDead reports whether all orders are placed and only dead letters remain undelivered.
func (s *shop) isDrainedExceptDead(stats outbox.Stats) bool {
	return s.placed == int64(acceptedCount(s.cfg)) && stats.Pending+stats.Waiting+stats.Processing == 0 && stats.Dead > 0
}

func (s *shop) isDrained(stats outbox.Stats) bool {
	return stats.Pending+stats.Waiting+stats.Processing+stats.Dead == 0
}

// acceptedCount returns the number of orders that are not declined.
func acceptedCount(cfg config) (n int) {
	for i := range cfg.Orders {
		if _, declined := planOrder(cfg, i); !declined {
			n++
		}
	}
	return n
}

// requeueDeadLetter prints the dead letters, removes the cause of the email failure and requeues that
// delivery.
func (s *shop) requeueDeadLetter(ctx context.Context) error {
	page, err := s.store.List(ctx, outbox.ListOptions{Status: "dead"})
	if err != nil {
		return err
	}
	for _, d := range page.Items {
		s.screen.Line("  dead letter %s after %d attempts: %s", d.ID, d.Attempt, d.LastError)
		if d.ID == mailerHandlerID+":"+eventID(failingOrder(s.cfg)) {
			s.requeued = d
		}
	}
	if s.requeued.ID == "" {
		return fmt.Errorf("found %d dead letters, but not the one of the failing email", len(page.Items))
	}
	if _, err := s.db.Collection("broken").DeleteMany(ctx, bson.D{}); err != nil {
		return err
	}
	n, err := s.store.Requeue(ctx, s.requeued.ID)
	s.screen.Line("  fixed the cause and requeued %d dead letter(s)", n)
	return err
}

// killWorkers kills random workers, with the kills spread evenly over the run's deliveries.
func (s *shop) killWorkers() error {
	all := int64(2 * acceptedCount(s.cfg)) // each event has two handlers
	for s.kills < s.cfg.Kills && s.completed >= int64(s.kills+1)*all/int64(s.cfg.Kills+1) {
		slot := s.rng.IntN(s.cfg.Workers)
		pid, err := s.fleet.Kill(slot)
		if err != nil {
			return err
		}
		s.kills++
		s.reaper.killedApps = append(s.reaper.killedApps, appName(s.cfg, pid))
		s.screen.Line("  kill %d of %d: sent SIGKILL to worker %d (pid %d) after %d deliveries, and started a replacement", s.kills, s.cfg.Kills, slot, pid, s.completed)
	}
	return nil
}

func (s *shop) printStats(out io.Writer, state *FinalState) {
	c := s.fleet.Counts()
	fmt.Fprintf(out, "  %d kills, %d open transactions aborted; %d deliveries reported, %d retries, %d dead letters, %d leases lost; at most %d deliveries queued behind others\n",
		s.kills, s.reaper.aborted, c.Delivered, c.Retried, c.Buried, c.LostLeases, s.maxWaiting)
	fmt.Fprintf(out, "  outbox: %d completed, %d pending, %d waiting, %d processing, %d dead\n",
		state.Stats.Completed, state.Stats.Pending, state.Stats.Waiting, state.Stats.Processing, state.Stats.Dead)
}
