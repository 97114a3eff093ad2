package mongostore

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/storage/sequence"
)

// Store keeps executions in one collection, one document per execution. Create one with New or Connect, and call Setup
// at startup. A Store is safe for concurrent use, and concurrent calls can share one server command; see
// docs/servers.md#shared-commands.
//
// A Store runs no goroutines between calls, except to notify other processes of a commit, to finish a shared command
// whose callers have returned, to look for dead connections after a timeout, or for a second after a wait for a run of
// package flow. None remains after Close.
type Store struct {
	cfg        Config
	client     *mongo.Client
	ownsClient bool // true if Connect opened the client
	executions *mongox.DurableCollection
	counters   *mongox.DurableCollection
	movedIDs   *mongox.DurableCollection // created by the first move; see processed_move.go

	// Concurrent calls share commands.
	insertBatcher *batch.Group[bson.Raw, bool]
	updateBatcher *batch.Group[batch.Update, bool]
	loadBatcher   *batch.Group[loadRequest, bson.Raw]

	secondUpdateBatcher *batch.Group[batch.Update, bool] // see updateBatcherFor
	ticketedCommits     atomic.Uint64

	documentRules       document.Rules
	usesJSON            bool                // true if snapshots and events are stored as JSON text
	seqAllocator        *sequence.Allocator // allocates sequence numbers for events and spawns
	rangeAllocators     rangeAllocators     // replace seqAllocator behind a router, if Config.SeqBlock is set
	relays              relaySet            // the relays running on this store
	notifier            *notify.Notifier    // wakes relays in other processes
	transactions        *notify.Transactions
	entriesPerDocByKind [3]entriesPerDocEstimate // sizes the queries of PendingOutbox, PendingSpawns and DueTimers; indexed by document.Kind
	claims              claimState
	busyExecutions      busyExecutions
	crashSuspects       runner.Suspects  // executions whose handler may have crashed a process; shared by the store's relays
	rateLimitedLog      *slog.Logger     // for warnings that could occur on every commit
	systemTime          func() time.Time // time.Now; tests replace it to control where a relay starts its search for due work

	flow flowState // zero unless package flow uses this store
}

// New returns a Store that uses client. It does no network I/O. The store ignores the client's encoding options,
// registry, concerns and read preference. The caller still owns the client: Close leaves it connected.
//
// Returns ErrInvalid if client is nil, cfg.Database is empty, or a field of cfg is invalid.
func New(client *mongo.Client, cfg Config) (*Store, error) {
	if client == nil {
		return nil, invalidFieldError("client", "must not be nil")
	}
	cfg = cfg.withDefaults()
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	if limit := mongox.ClientTimeout(client); limit > 0 {
		cfg.OpTimeout = min(cfg.OpTimeout, limit)
	}
	db := client.Database(cfg.Database, databaseOptions(cfg))
	journaled := mongox.NewDurableDatabase(db, cfg.WriteConcern)
	s := &Store{
		cfg: cfg, client: client, executions: journaled.Collection(cfg.Prefix + "executions"), counters: journaled.Collection(cfg.Prefix + "counters"),
		documentRules: cfg.documentRules(), rateLimitedLog: texts.RateLimited(cfg.Logger),
		claims: claimState{opTimeout: cfg.OpTimeout, lockWait: maxTransactionLockWait}, systemTime: time.Now,
	}
	s.movedIDs = journaled.Collection(cfg.Prefix + document.MovedIDsCollection)
	_, s.usesJSON = cfg.Codec.(jsonCodec)
	s.initBatchers(batch.Config{})
	// All processes must stop before SeqBlock is raised above 1. A process that reserves numbers cannot know which numbers the processes
	// with the old setting issue meanwhile.
	s.seqAllocator = sequence.New(newSequenceCounters(s), cfg.SeqBlock)
	s.rangeAllocators = newRangeAllocators(s)
	s.notifier = notify.New(db, cfg.Prefix, cfg.Logger)
	s.transactions = notify.NewTransactions(s.executions.Collection)
	return s, nil
}

func (s *Store) initBatchers(cfg batch.Config) {
	cfg.WithTimeout = s.withOpTimeout
	cfg.IsSharded = s.isSharded
	loads := cfg
	inserts := cfg
	updates := cfg
	loads.ReadOnly = true
	// Callers can keep waiting for an overdue batch of inserts, because batch.Inserts interrupts a command that a transaction
	// blocks. It cannot interrupt a command that waits for an unavailable shard, which would delay the inserts for healthy shards.
	inserts.KeepWaiting = func(context.Context) bool { return !s.isSharded() }
	// A transaction that locks one document blocks a whole batch of updates. A standalone has no transactions, so there
	// an overdue batch only means a slow server, and resolving each update on its own would add load.
	updates.KeepWaiting = s.isStandalone
	s.loadBatcher = batch.New(loadSender{s}, loads)
	s.insertBatcher = batch.New(batch.Inserts{Coll: s.executions}, inserts)
	s.updateBatcher = batch.New(batch.Updates{Coll: s.executions}, updates)
	s.secondUpdateBatcher = batch.New(batch.Updates{Coll: s.executions}, updates)
}

// readConcern returns read concern majority if writes use majority, and local otherwise. A majority read can
// lag a non-majority write by about 100 ms, so the store would not see its own writes.
func readConcern(cfg Config) *readconcern.ReadConcern {
	if cfg.WriteConcern.W == "majority" {
		return readconcern.Majority()
	}
	return readconcern.Local()
}

// databaseOptions returns the options of the store's database handle, which override the client's.
func databaseOptions(cfg Config) *options.DatabaseOptionsBuilder {
	return options.Database().
		SetWriteConcern(cfg.WriteConcern).
		SetReadPreference(readpref.Primary()).
		SetReadConcern(readConcern(cfg)).
		SetBSONOptions(&options.BSONOptions{UseJSONStructTags: true}).
		SetRegistry(codec.CommandRegistry)
}

// Close waits for the store's commands in flight, then disconnects the client if Connect opened it. A client
// passed to New stays connected. First stop the store's relays and engines, and wait for their Run methods to return.
//
// Returns ctx's error if ctx ends first.
func (s *Store) Close(ctx context.Context) error {
	s.transactions.Flush()
	for _, store := range s.flow.derived.all() {
		if err := store.Close(ctx); err != nil {
			return err
		}
	}
	if flusher := s.flow.flusher.Load(); flusher != nil {
		if err := (*flusher).Flush(ctx); err != nil {
			return wrapDriverError("close", "", err)
		}
	}
	for _, idle := range []func(context.Context) error{
		s.seqAllocator.WaitIdle, s.loadBatcher.WaitIdle, s.insertBatcher.WaitIdle, s.updateBatcher.WaitIdle, s.secondUpdateBatcher.WaitIdle,
		s.notifier.Close, s.executions.Pool().StopConnectionCheck,
	} {
		if err := idle(ctx); err != nil {
			return wrapDriverError("close", "", err)
		}
	}
	if !s.ownsClient {
		return nil
	}
	return wrapDriverError("close", "", disconnect(ctx, s.client, s.cfg.OpTimeout))
}

// disconnect disconnects the client. The driver's last command could wait forever on a dead connection, so if ctx has
// no deadline, disconnect cancels ctx after timeout. It does not set a deadline, because with one the driver would also
// wait for the connections that are in use.
func disconnect(ctx context.Context, client *mongo.Client, timeout time.Duration) error {
	if _, hasDeadline := ctx.Deadline(); hasDeadline {
		return client.Disconnect(ctx)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(timeout, cancel).Stop()
	return client.Disconnect(ctx)
}

// withOpTimeout limits one command to Config.OpTimeout. If ctx has a deadline, that deadline applies instead, unless
// the caller retries commands that time out (see mongox.Retrier).
func (s *Store) withOpTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return s.executions.Pool().WithOpTimeout(ctx, s.cfg.OpTimeout)
}

// now returns the time of Config.Clock in Unix seconds, as documents store it.
func (s *Store) now() float64 { return document.Seconds(s.cfg.Clock.Now()) }

// validatedNowSeconds returns Config.Clock's Unix time, or ErrInvalid if it is outside the years 1 to 9999.
func (s *Store) validatedNowSeconds() (float64, error) {
	now := s.now()
	if !document.FitsSeconds(now) {
		return 0, invalidFieldError("Config.Clock", "must return a time in the years 1 to 9999")
	}
	return now, nil
}

// isStandalone reports whether the server is known to be a standalone and not a replica set member. On a
// standalone, reads are never stale and the driver does not retry writes.
func (s *Store) isStandalone(ctx context.Context) bool {
	ctx, cancel := s.withOpTimeout(withoutSession(ctx))
	defer cancel()
	return s.executions.IsStandalone(ctx)
}

// isSharded reports whether the server is known to be a router. It sends no command.
func (s *Store) isSharded() bool { return s.executions.KnownRouting().IsSharded() }

// hasOpenTransaction reports whether ctx carries an open transaction. It returns an error for a session without
// a transaction, because the caller may wrongly expect the writes to be atomic.
func hasOpenTransaction(ctx context.Context) (bool, error) {
	sess := mongo.SessionFromContext(ctx)
	if sess == nil {
		return false, nil
	}
	if !sess.TransactionRunning() {
		return false, invalidFieldError("ctx", "has a session but no open transaction: start a transaction, or pass a context without the session")
	}
	return true, nil
}

// withoutSession strips the session from ctx, for commands that must not join a transaction.
func withoutSession(ctx context.Context) context.Context { return mongox.WithoutSession(ctx) }

// rejectTransaction returns ErrInvalid if ctx carries a transaction. It is for writes that always run outside
// transactions: an abort would not undo them, and they could block on the transaction's locks.
func rejectTransaction(ctx context.Context) (context.Context, error) {
	ctx, reason := mongox.RejectTransaction(ctx)
	if reason != "" {
		return nil, invalidFieldError("ctx", reason)
	}
	return ctx, nil
}

// Connect creates a client for uri and returns a Store that owns it: Close disconnects the client. The database is
// Config.Database, even if uri names another. The client's heartbeat interval is 1 s, unless uri sets heartbeatFrequencyMS.
//
// Connect pings the server until it answers or ctx ends (30 s without a deadline), so a process may start at the same
// time as its server. A rejected login is tried only three times. See docs/servers.md#connecting.
//
// Returns ErrInvalid if uri or cfg is invalid, and otherwise the last ping error.
func Connect(ctx context.Context, uri string, cfg Config) (*Store, error) {
	client, err := mongo.Connect(options.Client().SetHeartbeatInterval(heartbeatInterval).ApplyURI(uri))
	if err != nil {
		return nil, invalidFieldError("uri", mongox.InvalidURIReason(uri, err))
	}
	s, err := New(client, cfg)
	if err == nil {
		err = s.awaitServer(ctx, uri)
	}
	if err != nil {
		_ = disconnect(context.WithoutCancel(ctx), client, cmp.Or(cfg.OpTimeout, defaultOpTimeout))
		return nil, err
	}
	s.ownsClient = true
	return s, nil
}

// heartbeatInterval replaces the driver's default of 10 s. A call that waits for a server can miss the driver's report that the
// server is back, and then waits for the next heartbeat. 10 s would use up the default OpTimeout.
const heartbeatInterval = time.Second

const (
	maxLoginAttempts      = 3 // more failed logins could lock the account
	serverWaitLogInterval = time.Minute

	firstPingTimeout = 2 * time.Second  // short, so that the log soon shows why the server is unavailable
	pingTimeout      = 10 * time.Second // enough for TLS and a login on a distant server
)

// awaitServer pings until the server answers. It retries a rejected login a few times, because a server that
// is starting may not have created its users yet.
func (s *Store) awaitServer(ctx context.Context, uri string) error {
	ctx, cancel := wait.WithDefaultTimeout(ctx, 30*time.Second)
	defer cancel()
	var loggedAt time.Time
	var backoff mongox.Backoff
	var serverErr error // the server's last error reply, reported even if a later ping only times out
	rejections := 0
	for timeout := firstPingTimeout; ; timeout = pingTimeout {
		err := s.ping(ctx, timeout)
		if err == nil {
			return nil
		}
		err = mongox.HideAmbiguousHost(uri, err)
		pause := 100 * time.Millisecond
		if mongox.IsLoginFailure(err) || mongox.HasCode(err, mongox.CodeAtlasError) { // Atlas may report a failed login under its own code
			rejections++
			pause = time.Duration(rejections) * time.Second
		}
		if mongox.IsLoginFailure(err) {
			err = fmt.Errorf("server rejected the login: %w", err)
		}
		if mongox.IsCommandError(err) {
			serverErr = err
		} else if serverErr != nil {
			err = fmt.Errorf("%w; earlier server error: %w", err, serverErr)
		}
		if time.Since(loggedAt) > serverWaitLogInterval {
			s.cfg.Logger.Warn("mongostore: waiting for the server", "error", err)
			loggedAt = time.Now()
		}
		if rejections == maxLoginAttempts || !backoff.Wait(ctx, err, pause) {
			return wrapDriverError("connect", "", err)
		}
	}
}

func (s *Store) ping(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return s.client.Ping(ctx, readpref.Primary())
}
