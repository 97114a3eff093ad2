package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"slices"
	"strings"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/outbox"
)

type setupOptions struct {
	shard, claimByDefinition, limits bool
	splitAt                          splitPoints
}

// splitPoints is the repeatable flag -split-at. It stays sorted and unique, as ShardOptions.SplitAt must be.
type splitPoints []string

func (p *splitPoints) String() string { return "" }

func (p *splitPoints) Set(id string) error {
	const maxPoints = 1000
	i, isRepeat := slices.BinarySearch(*p, id)
	switch {
	case id == "" || !utf8.ValidString(id):
		return errors.New("an ID must be UTF-8 and not empty")
	case isRepeat:
	case len(*p) == maxPoints:
		return errors.New("the limit is 1,000 IDs")
	default:
		*p = slices.Insert(*p, i, id)
	}
	return nil
}

// setupPlan describes the setup of the selected store.
type setupPlan struct {
	collections  []indexedCollection
	setUp, shard func(context.Context) error
}

// indexedCollection is the main collection of a store, or of a queue's limits.
type indexedCollection struct {
	name, notifications string
	indexes             []indexes.Spec
}

var setupCmd = subcommand{
	name:           "setup",
	defineFlags:    setupCommand,
	changesData:    true,
	assumesNoStore: true,
	summary:        "create the collections and indexes of a store, and optionally shard it",
	help: `  It sets up the execution store, or the store that -outbox, -flow or -queue
  selects. It is safe to repeat, and waits until the indexes are built.
  It includes the limits of a queue once an engine has declared one.
`,
}

func setupCommand(flags *flag.FlagSet) commandFunc {
	var opts setupOptions
	flags.BoolVar(&opts.shard, "shard", false, "also shard the collections, by default with hashed keys")
	flags.Var(&opts.splitAt, "split-at", "with -shard: shard executions by ranges of IDs, and start a range at `ID`; repeatable")
	flags.BoolVar(&opts.claimByDefinition, "by-definition", false, "add the index for Config.ClaimByDefinition")
	flags.BoolVar(&opts.limits, "limits", false, "with -flow: also set up limits, before the queue has its first")
	addVerbatimFlag(flags)
	return func(ctx context.Context, a *app, _ []string) error {
		switch {
		case len(opts.splitAt) > 0 && !opts.shard:
			return usageErrorf("-split-at requires -shard")
		case len(opts.splitAt) > 0 && (a.useOutbox || a.useFlow):
			return usageErrorf("-split-at cannot be used with -outbox, -flow or -queue, whose shard keys are always hashed")
		case opts.claimByDefinition && (a.useOutbox || a.useFlow):
			return usageErrorf("-by-definition cannot be used with -outbox, -flow or -queue, which have no such index")
		case opts.limits && !a.useFlow:
			return usageErrorf("-limits requires -flow or -queue")
		}
		plan, err := a.planSetup(ctx, opts)
		if err == nil {
			err = a.checkNamesOfStore(ctx, plan.collections[0])
		}
		if err == nil {
			err = a.previewSetup(ctx, plan, opts.shard)
		}
		var uncapped []*mongo.Collection
		if err == nil {
			uncapped, err = a.findAllUncappedNotifications(ctx, plan)
		}
		if err != nil {
			return err
		}
		perform := plan.setUp
		effect := "be set up"
		if opts.shard {
			perform = plan.shard
			effect = "be set up and sharded"
		}
		if opts.claimByDefinition {
			effect += ", with the index for Config.ClaimByDefinition"
		}
		c := plannedChange{singularNoun: "store", pluralNoun: "stores", effectDescription: effect}
		return a.applyEach(ctx, c, func(ctx context.Context) error {
			for _, coll := range uncapped {
				if err := coll.Drop(ctx); err != nil {
					return err
				}
			}
			err := perform(admin.KeepStoredSettings(ctx))
			// The flags are valid, so an existing collection is at fault; exit with 1, not with a usage error.
			if errors.Is(err, mongostore.ErrInvalid) {
				return &exitError{exitProblemFound, err.Error(), ""}
			}
			if err == nil {
				a.warnIfNoPipelineUpdates(ctx, plan.collections[0].name)
			}
			return err
		})
	}
}

// warnIfNoPipelineUpdates warns if the server does not support updates with a pipeline. Setup makes the same check, but only logs the
// result instead of returning it.
func (a *app) warnIfNoPipelineUpdates(ctx context.Context, collection string) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	err := mongox.CheckPipelineUpdates(ctx, a.collection(collection))
	if errors.Is(err, mongox.ErrNoPipelineUpdates) {
		a.logf("work that fails or crashes will never continue, because %s; %s", mongox.ErrNoPipelineUpdates, mongox.UseMongoDB)
	}
}

// planSetup opens the selected store, whose collections need not exist.
func (a *app) planSetup(ctx context.Context, opts setupOptions) (setupPlan, error) {
	if err := a.connect(ctx); err != nil {
		return setupPlan{}, err
	}
	if a.useOutbox {
		d, err := a.newOutboxBackend()
		if err != nil {
			return setupPlan{}, err
		}
		deliveries := indexedCollection{a.names.deliveries, a.names.outboxNotifications, indexes.Deliveries}
		return setupPlan{collections: []indexedCollection{deliveries}, setUp: d.Setup, shard: d.Shard}, nil
	}
	store, err := mongostore.New(a.client, mongostore.Config{
		Database: a.dbName, Prefix: a.configPrefix, OpTimeout: operationTimeout, ClaimByDefinition: opts.claimByDefinition, Logger: discardLogger,
	})
	if err != nil {
		return setupPlan{}, err
	}
	plan := setupPlan{collections: []indexedCollection{{a.names.executions, a.names.notifications, indexes.Executions}}, setUp: store.Setup}
	plan.shard = func(ctx context.Context) error {
		return store.Shard(ctx, mongostore.ShardOptions{SplitAt: opts.splitAt})
	}
	if a.useFlow {
		engine, err := flow.New(store, flow.Options{Queue: a.queueName})
		if err != nil {
			return setupPlan{}, err
		}
		plan.setUp = engine.Setup
		plan.shard = engine.Shard
		plan.collections[0].indexes = slices.Concat(indexes.Executions, indexes.Runs)
		return a.addLimitsToSetup(ctx, plan, engine.Store(), opts.limits)
	}
	return plan, nil
}

// addLimitsToSetup adds the collections and indexes of limits to plan, if the queue already has limits or isRequested is true (-limits).
func (a *app) addLimitsToSetup(ctx context.Context, plan setupPlan, runs *mongostore.Store, isRequested bool) (_ setupPlan, err error) {
	var set *limits.Set
	if isRequested {
		set, err = limits.Open(runs)
	} else {
		set, err = existingLimits(ctx, runs)
	}
	if set == nil {
		return plan, err
	}
	plan.collections[0].indexes = slices.Concat(plan.collections[0].indexes, indexes.Tickets)
	plan.collections = append(plan.collections, indexedCollection{a.names.limits, a.names.limitNotifications, indexes.Limits})
	withLimits := func(setUpQueue func(context.Context) error) func(context.Context) error {
		return func(ctx context.Context) error {
			if err := setUpQueue(ctx); err != nil {
				return err
			}
			return set.Setup(ctx)
		}
	}
	plan.setUp = withLimits(plan.setUp)
	plan.shard = withLimits(plan.shard)
	return plan, nil
}

// checkNamesOfStore rejects a database name or prefix that looks like a typing mistake, because setup would create a store under that name.
// It accepts any name if the store's main collection c already exists.
func (a *app) checkNamesOfStore(ctx context.Context, c indexedCollection) error {
	argument := "-prefix or MONGOSTORE_PREFIX"
	prefix := a.configPrefix
	if a.useOutbox {
		argument = "-outbox-prefix or MONGOSTORE_OUTBOX_PREFIX"
		prefix = a.outboxPrefix
	}
	if describeNameMistake(a.dbName) == "" && describeNameMistake(prefix) == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	if state, err := indexes.Inspect(ctx, a.collection(c.name), c.indexes); err != nil || state.Exists {
		return err
	}
	return cmp.Or(a.checkNewName("-db or MONGOSTORE_DB", a.dbName), a.checkNewName(argument, prefix))
}

// previewSetup logs the missing collections and indexes. It fails for the wrong kind of server or a conflicting index, even without -yes.
func (a *app) previewSetup(ctx context.Context, plan setupPlan, shard bool) error {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	server, err := mongox.Hello(ctx, a.client)
	switch {
	case err != nil:
		return err
	case shard && !server.Router:
		return &exitError{exitProblemFound, "-shard requires a sharded cluster, but the server is not a router (mongos)", "connect to a router, or omit -shard"}
	case a.useOutbox && server.Standalone:
		return outbox.ErrNoTransactions
	}
	for _, c := range plan.collections {
		if err := a.previewIndexes(ctx, c); err != nil {
			return err
		}
	}
	return nil
}

func (a *app) previewIndexes(ctx context.Context, c indexedCollection) error {
	state, err := indexes.Inspect(ctx, a.collection(c.name), c.indexes)
	name := a.dbName + "." + c.name
	switch {
	case err != nil:
		return err
	case len(state.Mismatches) > 0:
		wrong := state.Mismatches[0]
		return &exitError{exitProblemFound, "the index " + wrong.Error(), dropIndexAdvice(c.name, wrong) + ", then run the command again"}
	case !state.Exists:
		a.logf("%s does not exist yet", name)
	case len(state.Missing) > 0:
		a.logf("%s is missing %s (%s); the build takes minutes for millions of documents", name, pluralize(len(state.Missing), "index", "indexes"), strings.Join(state.Missing, ", "))
	default:
		a.logf("%s already has the required indexes", name)
	}
	return nil
}

func (a *app) findAllUncappedNotifications(ctx context.Context, plan setupPlan) (uncapped []*mongo.Collection, _ error) {
	for _, c := range plan.collections {
		coll, err := a.findUncappedNotifications(ctx, a.collection(c.notifications))
		if err != nil {
			return nil, err
		}
		if coll != nil {
			uncapped = append(uncapped, coll)
		}
	}
	return uncapped, nil
}

// findUncappedNotifications returns the notification collection coll if setup must drop and recreate it, or else nil. The collection must
// be capped, but a restore can leave it uncapped. If it holds any document that is not a notification, it probably belongs to the
// application, so it is never dropped.
func (a *app) findUncappedNotifications(ctx context.Context, coll *mongo.Collection) (*mongo.Collection, error) {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	specs, err := coll.Database().ListCollectionSpecifications(ctx, rawbson.Op("name", coll.Name()))
	if err != nil || len(specs) == 0 || specs[0].Type != "collection" {
		return nil, err
	}
	if capped, _ := specs[0].Options.Lookup("capped").BooleanOK(); capped {
		return nil, nil
	}
	fields := bson.M{"_id": bson.M{}, "due": bson.M{"bsonType": "number"}, "quiet_ms": bson.M{}}
	notification := bson.M{"required": bson.A{"due"}, "additionalProperties": false, "properties": fields}
	err = coll.FindOne(ctx, rawbson.Op("$nor", bson.A{rawbson.Op("$jsonSchema", notification)})).Err()
	if errors.Is(err, mongo.ErrNoDocuments) {
		a.logf("%s.%s is not capped; setup replaces it", a.dbName, coll.Name())
		return coll, nil
	}
	if err == nil {
		a.logf("%s.%s holds other data than notifications; setup keeps it, and processes poll", a.dbName, coll.Name())
	}
	return nil, err
}
