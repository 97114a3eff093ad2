package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/examples/internal/harness"
)

const (
	progressInterval = 100 * time.Millisecond
	maxOpenOrders    = 100
	stallTimeout     = 30 * time.Second // the run fails if no order finishes for this long
)

// shop drives the demo: it places new orders as earlier ones finish, and kills workers.
type shop struct {
	cfg    config
	engine *Engine
	fleet  *harness.Fleet[Counts]
	screen *harness.Screen
	rng    *rand.Rand

	started, finished, kills int
	lastProgress             time.Time // when an order last finished
}

// openAccounts creates the accounts that the orders will charge.
func (s *shop) openAccounts(ctx context.Context) error {
	return runParallel(accountCount(s.cfg.Orders), func(n int) error {
		id := accountID(n)
		_, err := s.engine.Start(ctx, id, "open:"+id, Event{Name: "open", Amount: openingBalance})
		return err
	})
}

// run places orders and kills workers until target orders have finished.
func (s *shop) run(ctx context.Context, target int) error {
	s.lastProgress = time.Now()
	for {
		open, err := s.listOpenOrders(ctx)
		if err != nil {
			return err
		}
		if before := s.finished; s.started-len(open) > before {
			s.finished = s.started - len(open)
			s.lastProgress = time.Now()
		}
		s.showProgress(open)
		if err := s.killWorkers(); err != nil {
			return err
		}
		if s.finished >= target {
			return nil
		}
		if time.Since(s.lastProgress) > stallTimeout {
			return newStallError(open)
		}
		if err := s.placeOrders(ctx, maxOpenOrders-len(open)); err != nil {
			return err
		}
		if err := s.fleet.Sleep(ctx, progressInterval); err != nil {
			return err
		}
	}
}

// listOpenOrders returns the orders that have not finished.
func (s *shop) listOpenOrders(ctx context.Context) ([]mongostore.Summary, error) {
	var open []mongostore.Summary
	for row, err := range s.engine.Store.All(ctx, mongostore.ListOptions{DefinitionID: "order", Statuses: []string{statusActive}}) {
		if err != nil {
			return nil, err
		}
		open = append(open, row)
	}
	return open, nil
}

// placeOrders places up to n more orders.
func (s *shop) placeOrders(ctx context.Context, n int) error {
	first := s.started
	n = min(n, s.cfg.Orders-first)
	err := runParallel(n, func(i int) error {
		id := orderID(first + i)
		plan := planOrder(s.cfg.Seed, first+i, s.cfg.Orders, s.cfg.payWait)
		_, err := s.engine.Start(ctx, id, "start:"+id, Event{Name: "start", Order: id, Plan: &plan})
		return err
	})
	s.started += max(0, n)
	return err
}

// killWorkers kills random workers, with the kills spread evenly over the run's orders.
func (s *shop) killWorkers() error {
	for s.kills < s.cfg.Kills && s.finished >= (s.kills+1)*s.cfg.Orders/(s.cfg.Kills+1) {
		slot := s.rng.IntN(s.cfg.Workers)
		pid, err := s.fleet.Kill(slot)
		if err != nil {
			return err
		}
		s.kills++
		s.screen.Line("  kill %d of %d: sent SIGKILL to worker %d (pid %d) after %d orders, and started a replacement", s.kills, s.cfg.Kills, slot, pid, s.finished)
	}
	return nil
}

func (s *shop) showProgress(open []mongostore.Summary) {
	at := map[string]int{}
	for _, row := range open {
		at[row.ActivePath]++
	}
	moves := ""
	if c := s.cfg.cluster; c != nil {
		moves = fmt.Sprintf(" · %d chunks moved", c.chunksMoved.Load())
	}
	s.screen.Progress("  %d/%d done · paying %d, packing %d, shipping %d · %d deliveries%s",
		s.finished, s.cfg.Orders, at[nodePay], at[nodePack], at[nodeShip], s.fleet.Counts().Deliveries, moves)
}

func newStallError(open []mongostore.Summary) error {
	err := fmt.Errorf("no order has finished for %v; %d orders are open", stallTimeout, len(open))
	for _, row := range open[:min(5, len(open))] {
		err = errors.Join(err, fmt.Errorf("  %s at %s, version %d, since %s", row.ID, row.ActivePath, row.Version, row.UpdatedAt.Format(time.TimeOnly)))
	}
	return err
}

// waitUntilIdle waits until no entry is pending. The last postings and void events are still in flight when
// the last order finishes.
func (s *shop) waitUntilIdle(ctx context.Context) error {
	for until := time.Now().Add(stallTimeout); ; {
		p, err := countPending(ctx, s.engine.Store, 1)
		if err != nil {
			return err
		}
		if p == (Pending{}) {
			return nil
		}
		if time.Now().After(until) {
			return nil // checkPending reports the remaining entries
		}
		if err := s.fleet.Sleep(ctx, progressInterval); err != nil {
			return err
		}
	}
}

// runParallel calls do(0) to do(n-1) with limited concurrency, and joins their errors.
func runParallel(n int, do func(i int) error) error {
	errs := make([]error, max(0, n))
	free := make(chan struct{}, concurrency)
	var wg sync.WaitGroup
	for i := range errs {
		free <- struct{}{}
		wg.Go(func() {
			defer func() { <-free }()
			errs[i] = do(i)
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}
