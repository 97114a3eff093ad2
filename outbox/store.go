package outbox

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/notify"
)

// Config configures a Store. Only Database is required.
type Config struct {
	// Database is the name of the database. It is required; a database in the client's URI is not used.
	Database string
	// Prefix is prepended to the collection names (events, deliveries, keys, bell). The default is "outbox_".
	Prefix string
	// Clock supplies the time that is stored and compared with stored times; the server's clock is never
	// used. While Clock is outside the years 1 to 9999, calls that write return ErrInvalid and write nothing.
	// The default is the system clock.
	Clock mongostore.Clock
	// Logger receives log messages, including errors that are not returned to a caller. Nil means slog.Default().
	Logger *slog.Logger
}

// defaultOpTimeout limits a single command, unless the client has a shorter timeout. It equals the default of
// mongostore.Config.OpTimeout.
const defaultOpTimeout = 10 * time.Second

// Store stores events and their deliveries. It is safe for concurrent use.
//
// Only three kinds of background work continue after a call returns. Notifying other processes of a commit takes a few
// milliseconds, or up to 5 s in a transaction of the driver. Looking for dead connections after a timeout takes up to 10 s.
// Aborting a failed transaction takes up to 90 s if the server is slow or unavailable.
type Store struct {
	cfg              Config
	rateLimitedLog   *slog.Logger // rate-limited, for messages that can occur on every call
	client           *mongo.Client
	events           *mongo.Collection // one document per event, with its payload
	deliveries       *mongo.Collection // one document per event and handler
	sequenceCounters *mongo.Collection // one sequence counter per event key, and the records and pauses of the handlers
	pool             *mongox.Pool

	opTimeout              time.Duration                     // limits a single command; see withOpTimeout
	commitWaitAfterCtxDone time.Duration                     // how long a commit in flight continues after its ctx is done
	leaseTakeoverTimeout   time.Duration                     // limits the first write that claims expired leases
	minPollTimeout         time.Duration                     // lower bound on a poll's timeout; only tests set it
	retirementDelay        time.Duration                     // how long RetireHandler waits for publishers to reread the records and commit
	wallClock              func() time.Time                  // schedules periodic work, independently of Config.Clock
	serverInfo             atomic.Pointer[mongox.ServerInfo] // nil until the server is known to support transactions
	topology               atomic.Pointer[chosenTopology]    // nil until the server has answered a hello command
	claimScans             claimScanStartTimes
	lastClaimLostRace      atomic.Bool  // another process leased deliveries that the last claim had selected
	txnsAwaitingRetry      atomic.Int64 // transactions that are backing off after a write conflict
	keyTurns               keyTurns
	stallRepair            stallRepairState
	runningSubscriptions   sync.Map // set of *subscription whose handlers are running in this process
	handlerRecords         sharedRead[[]handlerRecord]
	pauses                 pauseState
	notifier               *notify.Notifier
	foreignTransactions    *notify.Transactions
}

// New returns a Store that uses client. It does not contact the server. Regardless of the client's defaults,
// the Store writes with journaled majority write concern and reads from the primary. The caller remains
// responsible for disconnecting the client. Returns ErrInvalid if client is nil, cfg.Database is empty, or
// a field of cfg is invalid.
func New(client *mongo.Client, cfg Config) (*Store, error) {
	if client == nil {
		return nil, invalid("client", "must not be nil")
	}
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	limit := defaultOpTimeout
	if clientTimeout := mongox.ClientTimeout(client); clientTimeout > 0 {
		limit = min(limit, clientTimeout)
	}
	db := client.Database(cfg.Database, options.Database().
		SetWriteConcern(majorityWriteConcern()).
		SetReadPreference(readpref.Primary()).
		// Most reads can be local, although they may return data that a failover rolls back. A claim leases a delivery with a
		// majority write before it uses the delivery, which makes all earlier writes on that shard durable. An event on another
		// shard is durable before its delivery is visible.
		SetReadConcern(readconcern.Local()).
		SetBSONOptions(&options.BSONOptions{}).
		SetRegistry(codec.WithoutInsertedIDs(bson.NewRegistry())))
	return &Store{
		cfg: cfg, rateLimitedLog: texts.RateLimited(cfg.Logger), client: client, wallClock: time.Now,
		opTimeout: limit, commitWaitAfterCtxDone: maxCommitWaitAfterCtxDone - minCommitTimeout, leaseTakeoverTimeout: defaultLeaseTakeoverTimeout,
		retirementDelay:  2 * maxHandlerRecordsAge,
		events:           db.Collection(cfg.Prefix + "events"),
		deliveries:       db.Collection(cfg.Prefix + "deliveries"),
		sequenceCounters: db.Collection(cfg.Prefix + "keys"),
		pool:             mongox.PoolOf(client),
		notifier:         notify.New(db, cfg.Prefix, cfg.Logger),

		foreignTransactions: notify.NewTransactions(db.Collection(cfg.Prefix + "deliveries")),
	}, nil
}

func majorityWriteConcern() *writeconcern.WriteConcern {
	journal := true
	return &writeconcern.WriteConcern{W: writeconcern.WCMajority, Journal: &journal}
}

func (c Config) withDefaults() (Config, error) {
	if c.Database == "" {
		return c, invalid("Config.Database", `must be set; data that earlier releases stored without this setting is in "harel"`)
	}
	c.Prefix = cmp.Or(c.Prefix, "outbox_")
	if c.Clock == nil {
		c.Clock = systemClock{}
	}
	c.Logger = texts.TruncatingLogger(c.Logger)
	if reason := mongox.DatabaseNameProblem(c.Database); reason != "" {
		return c, invalid("Config.Database", reason)
	}
	if reason := mongox.PrefixProblem(c.Database, c.Prefix, "deliveries"); reason != "" {
		return c, invalid("Config.Prefix", reason)
	}
	return c, nil
}

type systemClock struct{}

func (systemClock) Now() time.Time { return time.Now() }

// now returns the store's time in UTC, truncated to BSON's millisecond precision.
func (s *Store) now() time.Time { return s.cfg.Clock.Now().UTC().Truncate(time.Millisecond) }

// requireValidClock rejects writes while Config.Clock is out of range. Deliveries stored with such a time
// would never become due for a process with a correct clock.
func (s *Store) requireValidClock() error {
	if !inYearRange(s.cfg.Clock.Now(), 1) {
		return invalid("Config.Clock", "must return a time between the years 1 and 9999")
	}
	return nil
}

// inYearRange reports whether t is in the years firstYear to 9999. It compares Unix seconds, because
// Time.Year overflows for extreme times.
func inYearRange(t time.Time, firstYear int) bool {
	start := func(year int) int64 { return time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC).Unix() }
	return t.Unix() >= start(firstYear) && t.Unix() < start(10_000)
}

// withOpTimeout applies the timeout for a single command. If ctx has a deadline, that deadline applies instead, unless the
// caller retries commands that time out (see mongox.Retrier).
func (s *Store) withOpTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return s.pool.WithOpTimeout(ctx, s.opTimeout)
}

func (s *Store) find(ctx context.Context, coll *mongo.Collection, filter bson.D, opts ...options.Lister[options.FindOptions]) (docs []bson.Raw, err error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	cur, err := coll.Find(ctx, filter, append(opts, options.Find().SetBatchSize(rawbson.MaxBatchSize))...)
	if err == nil {
		// Once the pool's size is known, a mongostore.Store on the same client leaves a connection free for our leases.
		s.pool.LearnSize(cur)
		docs, err = rawbson.ReadAll(ctx, cur)
	}
	return docs, err
}

// aggregate runs pipelines on coll in one command and concatenates their results. Unless coll has the read concern
// snapshot, each pipeline can see the collection at a different time.
func (s *Store) aggregate(ctx context.Context, coll *mongo.Collection, pipelines ...bson.A) (docs []bson.Raw, err error) {
	combined := slices.Clone(pipelines[0])
	for _, p := range pipelines[1:] {
		combined = append(combined, kv("$unionWith", kv("coll", coll.Name(), "pipeline", p)))
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	cur, err := coll.Aggregate(ctx, combined, options.Aggregate().SetBatchSize(rawbson.MaxBatchSize))
	if err == nil {
		docs, err = rawbson.ReadAll(ctx, cur)
	}
	return docs, err
}

// updateDeliveries sends updates whose order does not matter to the deliveries collection, as one command.
func (s *Store) updateDeliveries(ctx context.Context, models ...mongo.WriteModel) (matched int64, err error) {
	return s.updateDeliveriesInSteps(ctx, models)
}

// updateDeliveriesInSteps applies groups of updates in order, each after the previous one. On a replica set it sends one command.
func (s *Store) updateDeliveriesInSteps(ctx context.Context, steps ...[]mongo.WriteModel) (matched int64, err error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	return s.routing().UpdateInSteps(ctx, s.deliveries, steps...)
}

// kv builds a bson.D from alternating keys and values.
func kv(pairs ...any) bson.D {
	doc := make(bson.D, 0, len(pairs)/2)
	for i := 0; i < len(pairs); i += 2 {
		doc = append(doc, bson.E{Key: pairs[i].(string), Value: pairs[i+1]})
	}
	return doc
}

func inOperatorCondition[T any](values []T) bson.D { return kv("$in", values) }

func asTime(v bson.RawValue) time.Time {
	if ms, ok := v.DateTimeOK(); ok {
		return time.UnixMilli(ms).UTC()
	}
	return time.Time{}
}

func asStrings(v bson.RawValue) []string {
	return mapSlice(rawbson.ArrayValues(v), rawbson.String)
}

func stringFieldValues(docs []bson.Raw, field string) []string {
	return mapSlice(docs, func(doc bson.Raw) string { return rawbson.String(doc.Lookup(field)) })
}

// mapSlice returns the result of f for each item. The result is never nil, because a nil slice encodes as
// BSON null, which the server rejects in a filter.
func mapSlice[T, U any](items []T, f func(T) U) []U {
	out := make([]U, 0, len(items))
	for _, item := range items {
		out = append(out, f(item))
	}
	return out
}

func setOf(items []string) map[string]bool {
	set := make(map[string]bool, len(items))
	for _, item := range items {
		set[item] = true
	}
	return set
}

// mapKeys returns the keys of set. The result is never nil, so it is safe to use in a filter.
func mapKeys[V any](set map[string]V) []string {
	return slices.AppendSeq(make([]string, 0, len(set)), maps.Keys(set))
}

func itemsNotInSet[V any](items []string, set map[string]V) []string {
	return slices.DeleteFunc(slices.Clone(items), func(item string) bool {
		_, found := set[item]
		return found
	})
}
