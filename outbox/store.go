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
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/notify"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/texts"
)

// Config says where a Store keeps its collections and what it uses. The zero Config works.
type Config struct {
	// Database holds the collections. Empty is harel, as in the root package.
	Database string
	// Prefix stands in front of the names of the collections events, deliveries and
	// keys. Empty is outbox_.
	Prefix string
	// Clock tells the time that is stored, and that stored times are compared with. The
	// server's clock is never used. While Clock is outside the years 1 to 9999, calls that
	// write return ErrInvalid and write nothing. Nil is the system's clock.
	Clock mongostore.Clock
	// Logger is told what no returned error tells. Nil logs nothing.
	Logger *slog.Logger
	// StrictAppend makes Append and Publish return ErrInvalid whenever an event with a known ID
	// has a different payload, as Forward always does. By default such an event is skipped with
	// a warning in the log, unless it adds a handler.
	StrictAppend bool
}

// opTimeout limits one command where neither ctx nor the client has a shorter limit.
const opTimeout = 10 * time.Second

// Store keeps events and their deliveries. It is safe for concurrent use. No goroutine of it runs
// between calls, but for some milliseconds after a transaction that wakes other processes, and for up
// to 10 s while a slow server aborts a transaction whose ctx has ended, or a minute if a claim started it.
type Store struct {
	cfg        Config
	limitedLog *slog.Logger // rate-limited, for what may happen on every call
	client     *mongo.Client
	events     *mongo.Collection // one document for each event, with its payload
	deliveries *mongo.Collection // one document for each event and handler
	durables   *mongo.Collection // the deliveries again, read as the majority of the members has them
	keys       *mongo.Collection // one counter for each key

	opTimeout       time.Duration                     // the limit for one command where ctx has no deadline
	commitGrace     time.Duration                     // how long a commit in flight continues after its ctx has ended
	takeoverTimeout time.Duration                     // for the first attempt to claim expired leases
	pace            func() time.Time                  // the real time, for what is done once in a while
	server          atomic.Pointer[mongox.ServerInfo] // what the server is; nil until it is known to have transactions
	front           front
	contended       atomic.Bool // another process took deliveries that the last claim wanted
	repairs         repairs
	running         sync.Map // the *subscription whose handlers run in this process
	bell            *notify.Notifier
}

// New makes a Store on client without network work. Whatever the client's defaults are,
// writes are acknowledged by the majority and journaled, and reads go to the primary. Who
// made the client closes it.
// Returns ErrInvalid if client is nil or a field of cfg makes no sense.
func New(client *mongo.Client, cfg Config) (*Store, error) {
	if client == nil {
		return nil, invalid("client", "is nil")
	}
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	limit := opTimeout
	if ofClient := mongox.ClientTimeout(client); ofClient > 0 {
		limit = min(limit, ofClient)
	}
	db := client.Database(cfg.Database, options.Database().
		SetWriteConcern(majority()).
		SetReadPreference(readpref.Primary()).
		SetReadConcern(readconcern.Local()). // what follows from a read is a majority write, later in the same log
		SetBSONOptions(&options.BSONOptions{}).
		SetRegistry(bson.NewRegistry()))
	return &Store{
		cfg: cfg, limitedLog: texts.Seldom(cfg.Logger), client: client, pace: time.Now,
		opTimeout: limit, commitGrace: commitPatience - commitTry, takeoverTimeout: takeoverTimeout,
		events:     db.Collection(cfg.Prefix + "events"),
		deliveries: db.Collection(cfg.Prefix + "deliveries"),
		durables:   db.Collection(cfg.Prefix+"deliveries", options.Collection().SetReadConcern(readconcern.Majority())),
		keys:       db.Collection(cfg.Prefix + "keys"),
		bell:       notify.New(db, cfg.Prefix, cfg.Logger),
	}, nil
}

func majority() *writeconcern.WriteConcern {
	journal := true
	return &writeconcern.WriteConcern{W: writeconcern.WCMajority, Journal: &journal}
}

func (c Config) withDefaults() (Config, error) {
	c.Database, c.Prefix = cmp.Or(c.Database, "harel"), cmp.Or(c.Prefix, "outbox_")
	if c.Clock == nil {
		c.Clock = systemClock{}
	}
	c.Logger = texts.Logger(c.Logger)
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

// now is the store's clock, to the millisecond, as BSON holds times.
func (s *Store) now() time.Time { return s.cfg.Clock.Now().UTC().Truncate(time.Millisecond) }

// requireClock refuses a write that would store the time of a clock far off: no other clock
// would ever reach that time, so nothing would be due.
func (s *Store) requireClock() error {
	if !within(s.cfg.Clock.Now(), 1) {
		return invalid("Config.Clock", "gives a time outside the years 1 to 9999")
	}
	return nil
}

// within is whether t lies in the years from first to 9999. It compares seconds, because the
// year of a time far away wraps around.
func within(t time.Time, first int) bool {
	start := func(year int) int64 { return time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC).Unix() }
	return t.Unix() >= start(first) && t.Unix() < start(10_000)
}

// bounded limits one command where ctx has no deadline of its own.
func (s *Store) bounded(ctx context.Context) (context.Context, context.CancelFunc) {
	return limited(ctx, s.opTimeout)
}

// limited gives ctx a deadline if it has none.
func limited(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	if _, has := ctx.Deadline(); has {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, d)
}

func (s *Store) find(ctx context.Context, coll *mongo.Collection, filter bson.D, opts ...options.Lister[options.FindOptions]) (docs []bson.Raw, err error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	cur, err := coll.Find(ctx, filter, append(opts, options.Find().SetBatchSize(rawbson.OneBatch))...)
	if err == nil {
		docs, err = rawbson.ReadAll(ctx, cur)
	}
	return docs, err
}

// aggregate runs pipelines over the deliveries as one command, and gives what each finds,
// one after the other.
func (s *Store) aggregate(ctx context.Context, pipelines ...bson.A) (docs []bson.Raw, err error) {
	whole := slices.Clone(pipelines[0])
	for _, p := range pipelines[1:] {
		whole = append(whole, kv("$unionWith", kv("coll", s.deliveries.Name(), "pipeline", p)))
	}
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	cur, err := s.deliveries.Aggregate(ctx, whole, options.Aggregate().SetBatchSize(rawbson.OneBatch))
	if err == nil {
		docs, err = rawbson.ReadAll(ctx, cur)
	}
	return docs, err
}

// write sends updates of deliveries as one command, which applies them in order.
func (s *Store) write(ctx context.Context, models ...mongo.WriteModel) (matched int64, err error) {
	if len(models) == 0 {
		return 0, nil
	}
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	res, err := s.deliveries.BulkWrite(ctx, models)
	if err != nil {
		return 0, err
	}
	return res.MatchedCount, nil
}

// kv is a document of the given keys and values, by turns.
func kv(pairs ...any) bson.D {
	doc := make(bson.D, 0, len(pairs)/2)
	for i := 0; i < len(pairs); i += 2 {
		doc = append(doc, bson.E{Key: pairs[i].(string), Value: pairs[i+1]})
	}
	return doc
}

// in is a condition: the field is one of these.
func in[T any](values []T) bson.D { return kv("$in", values) }

// text is the string in v, and empty where v holds something else.
func text(v bson.RawValue) string {
	s, _ := v.StringValueOK()
	return s
}

// date is the time in v, and zero where v holds something else.
func date(v bson.RawValue) time.Time {
	if ms, ok := v.DateTimeOK(); ok {
		return time.UnixMilli(ms).UTC()
	}
	return time.Time{}
}

// textsOf are the strings in an array.
func textsOf(v bson.RawValue) []string {
	list, _ := v.ArrayOK()
	values, _ := list.Values()
	return mapped(values, text)
}

// column is one field of each document.
func column(docs []bson.Raw, field string) []string {
	return mapped(docs, func(doc bson.Raw) string { return text(doc.Lookup(field)) })
}

// mapped gives what f makes of each item. The result is never nil, because a nil slice is
// null in BSON, and the server refuses that in a filter.
func mapped[T, U any](items []T, f func(T) U) []U {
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

// keysOf are the members of a set, never nil, as with mapped.
func keysOf[V any](set map[string]V) []string {
	return slices.AppendSeq(make([]string, 0, len(set)), maps.Keys(set))
}

// without are the items that are no keys of set.
func without[V any](items []string, set map[string]V) []string {
	return slices.DeleteFunc(slices.Clone(items), func(item string) bool {
		_, there := set[item]
		return there
	})
}
