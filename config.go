package mongostore

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Defaults for zero fields of Config.
const (
	defaultMaxTraceSteps   = 200
	defaultCommitWarnBytes = 4 << 20
	defaultOpTimeout       = 10 * time.Second
	defaultOutcomeTimeout  = 2 * time.Second
)

// Settings are a plain struct, not functional options, so that a program can fill them step by step, and a test can compare them.

// Config configures a Store. Database is required, and every other field has a default. New rejects an invalid field
// with a *ValidationError that names it.
//
// Processes that share a database must agree on Prefix, Codec, FinishedStatuses, TraceMax, SeqBlock
// (whether it is above 1), WriteConcern and RelayKinds. Setup and Relay.Run log a warning if any of these settings
// except Prefix differ. See docs/operations.md#changing-shared-settings.
type Config struct {
	// Database is the name of the database. It is required, even if the connection string names one.
	Database string
	// Prefix is prepended to the collection names, such as executions and counters. Defaults to none; version
	// 0.9.0 of the Python library harel uses "harel_".
	Prefix string
	// Codec encodes and decodes snapshots and events. Nil means JSON, stored as text; the output of any other codec is
	// stored as BSON binary.
	Codec Codec
	// Clock is the store's time source. Nil means time.Now. While its time is outside the years 1 to 9999,
	// calls that would store the time return ErrInvalid, and relays do not run.
	Clock Clock
	// Logger receives problems that are not returned as errors. Nil means slog.Default(), as of each record.
	Logger *slog.Logger
	// Carry returns metadata, such as trace headers, to store with the events, spawns and timers of a commit. Handlers
	// read it with the entry's Carried method. Carry is called concurrently, with the commit's ctx. A nil Carry or an
	// empty map stores nothing. Beyond 32 keys or 4,096 bytes of keys and values, the longest pairs are dropped and
	// logged; metadata never makes a commit fail. Module otelmongostore uses Carry for OpenTelemetry.
	Carry func(ctx context.Context) map[string]string
	// OnDamaged is called for each unreadable document that a listing, a query for pending entries, a claim or Store.Adopt
	// finds. It must not block. It may be nil. See docs/store/commits.md#damaged-documents.
	OnDamaged func(*DamagedError)
	// FinishedStatuses are the statuses that mark an execution as finished, so that Purge may delete it. Nil means DONE,
	// CANCELLED and FAILED; an empty non-nil slice means none. To change the list, see
	// docs/operations.md#changing-the-finished-statuses.
	FinishedStatuses []string
	// TraceMax is how many recent trace steps an execution keeps. 0 means 200; a negative value keeps all. Before you lower
	// it, see docs/operations.md#changing-shared-settings.
	TraceMax int
	// SeqBlock is how many sequence numbers for events and spawns the store reserves at once, from 0 to 1,000,000.
	// Reserving several saves a round trip on most commits that need numbers. With 0 or 1, numbers increase across all
	// executions, not only within each. Stop all processes before you raise SeqBlock above 1. On a sharded cluster, set it
	// to 1000; see docs/sharding.md#set-seqblock.
	SeqBlock int
	// WarnBytes is the encoded size of one commit above which a warning is logged. 0 means 4 MiB; a negative
	// value disables the warning. Inspect reports the size of a whole document.
	WarnBytes int
	// WriteConcern applies to every write. Nil means majority with journaling. With less than majority, a failover can
	// lose acknowledged commits. New rejects an unacknowledged concern. See docs/operations.md#write-concern.
	WriteConcern *writeconcern.WriteConcern
	// RelayKinds selects the kinds of entries (events, spawns, timers) that relays and Claim deliver. 0 means all three.
	// NewRelay requires a handler for each selected kind.
	RelayKinds Kind
	// ClaimByDefinition enables RelayConfig.Definitions and ClaimOptions.DefinitionID. Setup then adds an
	// index, so that one definition's backlog does not slow the claims of another. It may differ between
	// processes.
	ClaimByDefinition bool
	// OpTimeout limits each server command if ctx has no deadline, except the index builds of Setup. A command that the
	// library retries, such as one of Load or Commit, gets OpTimeout even if ctx has a later deadline, and is retried
	// until that deadline. 0 means 10 s. It must not be negative. See docs/settings.md#timeouts-of-commands.
	OpTimeout time.Duration
	// OutcomeTimeout is the minimum time for which Commit tries to learn whether a write with a lost reply was applied, even
	// if ctx has ended. In a relay handler, the wait also ends when the relay is stopping and its
	// RelayConfig.StopTimeout expires. 0 means 2 s. It must not be negative.
	OutcomeTimeout time.Duration
}

// Clock is a source of the current time. It must be safe for concurrent use.
type Clock interface{ Now() time.Time }

type systemClock struct{}

func (systemClock) Now() time.Time { return time.Now() }

// Kind is a bit set of the kinds of entries that a relay delivers.
type Kind uint8 // uses the same bit values as document.Kinds

// The kinds of entries: events, spawns and timers.
const (
	KindOutbox Kind = 1 << iota
	KindSpawn
	KindTimer

	allEntryKinds = KindOutbox | KindSpawn | KindTimer
)

func (c Config) withDefaults() Config {
	if c.Codec == nil {
		c.Codec = jsonCodec{}
	}
	if c.Clock == nil {
		c.Clock = systemClock{}
	}
	c.Logger = texts.TruncatingLogger(c.Logger)
	if c.OnDamaged == nil {
		c.OnDamaged = func(*DamagedError) {}
	}
	if c.FinishedStatuses == nil {
		c.FinishedStatuses = []string{"DONE", "CANCELLED", "FAILED"}
	}
	c.TraceMax = cmp.Or(c.TraceMax, defaultMaxTraceSteps)
	c.SeqBlock = cmp.Or(c.SeqBlock, 1)
	c.WarnBytes = cmp.Or(c.WarnBytes, defaultCommitWarnBytes)
	if c.WriteConcern == nil {
		journal := true
		c.WriteConcern = &writeconcern.WriteConcern{W: writeconcern.WCMajority, Journal: &journal}
	}
	c.RelayKinds = cmp.Or(c.RelayKinds, allEntryKinds)
	c.OpTimeout = cmp.Or(c.OpTimeout, defaultOpTimeout)
	c.OutcomeTimeout = cmp.Or(c.OutcomeTimeout, defaultOutcomeTimeout)
	return c
}

// documentRules returns the settings that determine how documents are written. Apply the defaults first.
func (c Config) documentRules() document.Rules {
	finished := make(map[string]bool, len(c.FinishedStatuses))
	for _, status := range c.FinishedStatuses {
		finished[status] = true
	}
	return document.Rules{Relayed: document.Kinds(c.RelayKinds), FinalStatuses: finished, TraceMax: c.TraceMax}
}

// validate checks a Config after its defaults have been applied.
func (c Config) validate() error {
	if c.Database == "" {
		return invalidFieldError("Config.Database", `is required; if an earlier release ran without it, the data is in "harel"`)
	}
	if reason := mongox.DatabaseNameProblem(c.Database); reason != "" {
		return invalidFieldError("Config.Database", reason)
	}
	if reason := mongox.PrefixProblem(c.Database, c.Prefix, "executions"); reason != "" {
		return invalidFieldError("Config.Prefix", reason)
	}
	if reason := writeConcernProblem(c.WriteConcern); reason != "" {
		return invalidFieldError("Config.WriteConcern", reason)
	}
	if c.RelayKinds&^allEntryKinds != 0 {
		return invalidFieldError("Config.RelayKinds", fmt.Sprintf("must combine only KindOutbox, KindSpawn and KindTimer, got unknown bits %#x", uint8(c.RelayKinds&^allEntryKinds)))
	}
	for _, f := range []struct {
		name string
		bad  bool
	}{
		{"Config.SeqBlock", c.SeqBlock < 0},
		{"Config.OpTimeout", c.OpTimeout < 0},
		{"Config.OutcomeTimeout", c.OutcomeTimeout < 0},
	} {
		if f.bad {
			return invalidFieldError(f.name, "must not be negative")
		}
	}
	if c.TraceMax > math.MaxInt32 {
		return invalidFieldError("Config.TraceMax", "must fit in a 32-bit integer")
	}
	const maxSeqBlock = 1_000_000
	if c.SeqBlock > maxSeqBlock {
		return invalidFieldError("Config.SeqBlock", "must not exceed 1,000,000")
	}
	for i, s := range c.FinishedStatuses {
		if err := validateRequiredText(fmt.Sprintf("Config.FinishedStatuses[%d]", i), s); err != nil {
			return err
		}
	}
	return nil
}

// writeConcernProblem returns the reason why wc cannot be used, or "" if wc is valid. A write concern is
// unusable if writes would always fail or would not be acknowledged.
func writeConcernProblem(wc *writeconcern.WriteConcern) (reason string) {
	const maxMembers = 50 // MongoDB's limit for a replica set
	switch w := wc.W.(type) {
	case nil:
		if wc.Journal == nil {
			return "must not be empty; use nil for majority with journaling"
		}
	case string:
		if w == "" {
			return "must not have an empty W"
		}
	case int:
		switch {
		case w == 0:
			return "must be acknowledged, or lost commits would go unnoticed"
		case w < 0 || w > maxMembers:
			return fmt.Sprintf("must have a W from 1 to %d, got %d", maxMembers, w)
		}
	default:
		return fmt.Sprintf("must have a W of type string or int, got %T", w)
	}
	return ""
}
