package main

import (
	"context"
	"fmt"
	"runtime/debug"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/bench/internal/flowload"
	"github.com/execstore/mongostore/bench/internal/overload"
)

// The long limits apply only on a stalled machine, where a smoke run should wait instead of failing.
var shortOverload = overload.Plan{
	Callers: []int{8}, Peak: 150 * time.Millisecond, Normal: 100 * time.Millisecond,
	Overload: 200 * time.Millisecond, MaxBacklog: 30 * time.Second, Window: 30 * time.Millisecond, Grace: 30 * time.Second,
}

func selectOverloadPlan(short bool) overload.Plan {
	if short {
		return shortOverload
	}
	return overload.FullPlan
}

// openService opens one revision's service on an empty database.
type openService = func(ctx context.Context, db *mongo.Database, o overload.Observer) (overload.Service, error)

// flowServices maps the prefix of a revision's series to its service.
var flowServices = map[string]openService{"": flowload.Open}

//nolint:unused // called by a file that scripts/build-bench generates
func registerBaseFlow(open openService) { flowServices[basePrefix] = open }

// servicesOf returns a service of package workload for each revision.
func servicesOf(open func(library, context.Context, overload.Observer) (overload.Service, error)) map[string]openService {
	services := map[string]openService{}
	for prefix, openLibrary := range revisions {
		services[prefix] = func(ctx context.Context, db *mongo.Database, o overload.Observer) (overload.Service, error) {
			lib, err := openLibrary(ctx, db, 0)
			if err != nil {
				return overload.Service{}, err
			}
			return open(lib, ctx, o)
		}
	}
	return services
}

// measureOverload runs one trial for each revision, and prints and returns the row's result.
func measureOverload(ctx context.Context, t *testbed, r row) (result, error) {
	start := time.Now()
	plan := selectOverloadPlan(t.short)
	got := samples{}
	figures := map[string]*overload.Figures{}
	for _, prefix := range []string{"", basePrefix} {
		open := r.services[prefix]
		if open == nil {
			continue
		}
		f, err := runOverloadTrial(ctx, t.short, open)
		if err != nil {
			return result{}, fmt.Errorf("%strial: %w", prefix, err)
		}
		got.add(prefix+r.measured, plan.TotalSeconds(&f))
		got.add(prefix+r.baseline, plan.IdealSeconds())
		f.Peak = roundSignificant(f.Peak)
		f.Offered = roundSignificant(f.Offered)
		f.Throughput = roundSignificant(f.Throughput)
		f.NormalP90 = roundSignificant(f.NormalP90)
		figures[prefix] = &f
	}
	res := r.result(got, t.environment)
	res.Overload = figures[""]
	res.OverloadBefore = figures[basePrefix]
	res.print(time.Since(start))
	printOverload(res, !t.short)
	return res, nil
}

// runOverloadTrial uses a new client and database, so that no trial inherits another's connections or backlog.
func runOverloadTrial(ctx context.Context, short bool, open openService) (overload.Figures, error) {
	client, err := connect(nil)
	if err != nil {
		return overload.Figures{}, err
	}
	own := &testbed{client: client}
	defer debug.FreeOSMemory() // a backlog of goroutines can take gigabytes
	defer own.close()
	plan := selectOverloadPlan(short)
	f, err := overload.Run(ctx, plan, func(o overload.Observer) (overload.Service, error) { return open(ctx, own.newDatabase(), o) })
	if short { // a full run publishes these counts instead
		err = expectCount("failed, repeated or unfinished jobs", f.Errors+f.Repeats+f.NotDone+f.Unfinished, 0, err)
	}
	return f, err
}
