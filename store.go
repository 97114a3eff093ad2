package mongostore

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/groupcommit"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/notify"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/sequence"
	"github.com/execstore/mongostore/internal/texts"
	"github.com/execstore/mongostore/internal/wait"
)

// Store keeps executions in one collection, one document each. It is safe for
// concurrent use, and owns nothing but what Connect opened. No goroutine of it runs between
// calls, but for some milliseconds after a commit that wakes other processes.
type Store struct {
	cfg        Config
	client     *mongo.Client
	owned      bool // Connect opened the client
	executions *mongox.DurableCollection
	counters   *mongox.DurableCollection

	rules     document.Rules
	textCodec bool                // snapshots and events are JSON text
	updates   *groupcommit.Group  // of commits that come at the same time
	numbers   *sequence.Allocator // of events and children
	relays    relaySet            // that run on this store
	bell      *notify.Notifier    // wakes those of other processes
	pending   [3]sweep            // by document.Kind
	claims    queuePlace          // of Claim for all definitions
	suspects  runner.Suspects     // of the relays
	seldom    *slog.Logger        // of what may happen at each commit

	writeLatency atomic.Int64              // of a claim's latest write, in nanoseconds
	longerTry    atomic.Pointer[time.Time] // when a claim last waited longer on a guess
	late         lateLeases
	locked       lockedExecutions
}

// New makes a Store on client without network work; zero cfg works. The client's
// own encoding options, registry, concerns and read preference do not matter. It
// stays the caller's: Close leaves it connected.
// Returns ErrInvalid if client is nil or a field of cfg makes no sense.
func New(client *mongo.Client, cfg Config) (*Store, error) {
	if client == nil {
		return nil, invalid("client", "is nil")
	}
	cfg = cfg.withDefaults()
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	if limit := mongox.ClientTimeout(client); limit > 0 {
		cfg.OpTimeout = min(cfg.OpTimeout, limit)
	}
	db := client.Database(cfg.Database, ownOptions(cfg))
	journaled := mongox.NewDurableDatabase(db, cfg.WriteConcern)
	s := &Store{
		cfg: cfg, client: client, executions: journaled.Collection(cfg.Prefix + "executions"), counters: journaled.Collection(cfg.Prefix + "counters"),
		rules: cfg.rules(), seldom: texts.Seldom(cfg.Logger),
	}
	_, s.textCodec = cfg.Codec.(jsonCodec)
	s.updates = groupcommit.New(groupcommit.Config{Coll: s.executions, Bounded: s.bounded, Standalone: s.standalone})
	s.numbers = sequence.New(newCounters(s), cfg.SeqBlock)
	s.bell = notify.New(db, cfg.Prefix, cfg.Logger)
	return s, nil
}

// readConcern makes reads as strong as writes: after a weaker write a majority read would be stale for
// about 100 ms.
func readConcern(cfg Config) *readconcern.ReadConcern {
	if cfg.WriteConcern.W == "majority" {
		return readconcern.Majority()
	}
	return readconcern.Local()
}

// ownOptions are set on the store's own handle, whatever the client's defaults are.
func ownOptions(cfg Config) *options.DatabaseOptionsBuilder {
	return options.Database().
		SetWriteConcern(cfg.WriteConcern).
		SetReadPreference(readpref.Primary()).
		SetReadConcern(readConcern(cfg)).
		SetBSONOptions(&options.BSONOptions{UseJSONStructTags: true}).
		SetRegistry(codec.Registry)
}

// Close waits until the store's calls to the server have ended, or ctx has, and
// disconnects the client if Connect opened it. An injected client stays connected.
// Returns ctx's error if it ends first.
func (s *Store) Close(ctx context.Context) error {
	for _, idle := range []func(context.Context) error{s.numbers.Idle, s.updates.Idle, s.bell.Idle} {
		if err := idle(ctx); err != nil {
			return wrapErr("close", "", err)
		}
	}
	if !s.owned {
		return nil
	}
	return wrapErr("close", "", s.client.Disconnect(ctx))
}

// bounded limits one server command where ctx has no deadline of its own.
func (s *Store) bounded(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, limited := ctx.Deadline(); limited {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, s.cfg.OpTimeout)
}

// now is the store's clock in the seconds that documents hold.
func (s *Store) now() float64 { return document.Seconds(s.cfg.Clock.Now()) }

// soundNow is now, if documents can hold it.
func (s *Store) soundNow() (float64, error) {
	now := s.now()
	if !document.FitsSeconds(now) {
		return 0, invalid("Config.Clock", "gives a time outside the years 1 to 9999")
	}
	return now, nil
}

// standalone reports whether the server is known to be one. A standalone never answers with what
// is old, and the driver repeats no write on it. It asks each time, because a server may be started
// anew as a member of a replica set.
func (s *Store) standalone(ctx context.Context) bool {
	ctx, cancel := s.bounded(outside(ctx))
	defer cancel()
	is, err := mongox.IsStandalone(ctx, s.client)
	return err == nil && is
}

// find reads all that a query finds, in one round trip as a rule.
func (s *Store) find(ctx context.Context, q document.Query) ([]bson.Raw, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	opts := options.Find().SetProjection(q.Fields).SetSort(q.Sort).SetBatchSize(rawbson.OneBatch)
	if q.Limit > 0 {
		opts.SetLimit(int64(q.Limit))
	}
	if q.Skip > 0 {
		opts.SetSkip(int64(q.Skip))
	}
	cursor, err := s.executions.Find(ctx, q.Filter, opts, options.Find().SetHint(q.Hint))
	if q.Hint != nil && mongox.HasCode(err, mongox.CodeBadValue) { // everything works without Setup
		cursor, err = s.executions.Find(ctx, q.Filter, opts)
	}
	if err != nil {
		return nil, err
	}
	return rawbson.ReadAll(ctx, cursor)
}

// findOne reads the given fields of one document. It returns mongo.ErrNoDocuments if none matches.
func (s *Store) findOne(ctx context.Context, filter, fields any) (bson.Raw, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	return s.executions.FindOne(ctx, filter, options.FindOne().SetProjection(fields)).Raw()
}

// isThere reports whether the filter finds a document.
func (s *Store) isThere(ctx context.Context, filter bson.D) (bool, error) {
	_, err := s.findOne(ctx, filter, document.OnlyID)
	if errors.Is(err, mongo.ErrNoDocuments) {
		return false, nil
	}
	return err == nil, err
}

// updateTwice is one update that may be repeated without doing anything twice: it is, once, after
// a lost reply, or after a refusal of what the driver has repeated.
func (s *Store) updateTwice(ctx context.Context, filter bson.D, update any) (matched int64, err error) {
	for range 2 {
		bounded, cancel := s.bounded(ctx)
		res, failed := s.executions.UpdateOne(bounded, filter, update)
		cancel()
		if failed == nil {
			return res.MatchedCount, nil
		}
		if err = failed; !mayHaveLanded(err) || ctx.Err() != nil {
			break
		}
	}
	return 0, err
}

// joins reports whether ctx carries an open transaction that a write will be part
// of. A session without one is refused: its writes would not be a unit, though
// they look like one.
func joins(ctx context.Context) (bool, error) {
	sess := mongo.SessionFromContext(ctx)
	if sess == nil {
		return false, nil
	}
	if !sess.TransactionRunning() {
		return false, invalid("ctx", "carries a session without an open transaction")
	}
	return true, nil
}

// outside gives ctx without its session, for what must not be part of a transaction.
func outside(ctx context.Context) context.Context { return mongox.WithoutSession(ctx) }

// refuseTransaction is for writes that would commit outside of the caller's
// transaction, or wait for its locks.
func refuseTransaction(ctx context.Context) (context.Context, error) {
	ctx, reason := mongox.RejectTransaction(ctx)
	if reason != "" {
		return nil, invalid("ctx", reason)
	}
	return ctx, nil
}

// Connect makes a client from uri and a Store on it, and pings the server until it
// answers or ctx ends, so that a process may start beside its server. Without a
// deadline it tries for 30 s. While it waits it says why to Config.Logger, at first and
// once a minute. A login that the server refuses is tried three times, 1 s and 2 s apart, and so
// is a ping that Atlas refuses for another reason; the error has the server's message. The
// database is that of cfg, whatever uri names. Close disconnects the client.
// Returns ErrInvalid if uri or cfg makes no sense, else the last error of the ping.
func Connect(ctx context.Context, uri string, cfg Config) (*Store, error) {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return nil, invalid("uri", mongox.InvalidURIReason(uri, err))
	}
	s, err := New(client, cfg)
	if err == nil {
		s.warnOfDatabase(uri, cfg)
		err = s.awaitServer(ctx)
	}
	if err != nil {
		_ = client.Disconnect(context.WithoutCancel(ctx))
		return nil, err
	}
	s.owned = true
	return s, nil
}

// warnOfDatabase says that the database in uri is not used, where that may surprise: one
// that Config names is meant, and admin is where users are.
func (s *Store) warnOfDatabase(uri string, cfg Config) {
	named := mongox.URIDatabase(uri)
	if named == "" || cfg.Database != "" || named == s.cfg.Database {
		return
	}
	s.cfg.Logger.Warn("mongostore: the database in the connection string is not used, Config.Database says where executions are",
		"not_used", named, "used", s.cfg.Database)
}

const (
	logins     = 3 // of a user that the server refuses: more could lock the account
	sayAgainIn = time.Minute

	firstPingTimeout = 2 * time.Second  // short, so that the log soon says why the server is unavailable
	pingTimeout      = 10 * time.Second // enough for TLS and a login on a distant server
)

// awaitServer pings until the server answers. A refused login is tried a few times, because
// users may be made while a server starts.
func (s *Store) awaitServer(ctx context.Context) error {
	if _, limited := ctx.Deadline(); !limited {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, 30*time.Second)
		defer cancel()
	}
	var said time.Time
	var refusal error // the server's last, which a ping that times out must not hide
	for refused, timeout := 0, firstPingTimeout; ; timeout = pingTimeout {
		err := s.ping(ctx, timeout)
		if err == nil {
			return nil
		}
		pause := 100 * time.Millisecond
		if mongox.IsLoginFailure(err) || mongox.HasCode(err, mongox.CodeAtlasError) { // which may be a login in other words
			refused++
			pause = time.Duration(refused) * time.Second
		}
		if mongox.IsLoginFailure(err) {
			err = fmt.Errorf("the server refuses the login: %w", err)
		}
		if mongox.IsCommandError(err) {
			refusal = err
		} else if refusal != nil {
			err = fmt.Errorf("%w; earlier: %w", err, refusal)
		}
		if time.Since(said) > sayAgainIn {
			s.cfg.Logger.Warn("mongostore: waiting for the server", "error", err)
			said = time.Now()
		}
		if refused == logins || !wait.For(ctx, pause) {
			return wrapErr("connect", "", err)
		}
	}
}

func (s *Store) ping(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return s.client.Ping(ctx, readpref.Primary())
}
