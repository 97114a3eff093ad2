package mongostore

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/texts"
)

// The defaults of Config, for what is left zero.
const (
	defaultDatabase       = "harel"
	defaultProcessedMax   = 1000
	defaultTraceMax       = 200
	defaultWarnBytes      = 4 << 20
	defaultOpTimeout      = 10 * time.Second
	defaultOutcomeTimeout = 2 * time.Second
)

// Config says how a Store works. The zero value works: every field has a default,
// and New refuses what makes no sense with a *ValidationError that names the
// field. Processes that share a database must agree on Prefix, Codec, FinishedStatuses,
// ProcessedMax, TraceMax, SeqBlock (above 1 or not), WriteConcern and RelayKinds: a timer
// that is armed by one without KindTimer never fires, until Adopt finds it. Setup and
// Relay.Run warn in the log of processes that do not, but for the Prefix.
type Config struct {
	// Database is the name of the database. Defaults to "harel".
	Database string
	// Prefix goes before the collection names executions and counters. Defaults to
	// none; "harel_" is what harel 0.9.0 uses.
	Prefix string
	// Codec makes and reads the snapshot and the events. Nil is JSON, stored as
	// text; the bytes of any other codec are stored as BSON binary. It should give the
	// same bytes for the same value, so that a repeated Commit is known again; see Commit.
	Codec Codec
	// StrictJSON makes Commit return ErrInvalid for JSON that can be stored unaltered but that
	// some reader cannot load: a snapshot that encoding/json cannot decode into the committed
	// type, and half of a surrogate pair in a snapshot or an event. By default Commit stores
	// both and logs a rate-limited warning. With another Codec it applies only to events of
	// type json.RawMessage.
	StrictJSON bool
	// Clock is where the store reads time. Nil is time.Now. While it is outside the years 1
	// to 9999, whatever writes its time returns ErrInvalid, and a relay does not run.
	Clock Clock
	// Logger gets what no returned error tells. Nil is silent.
	Logger *slog.Logger
	// Carry says what goes along with the events, children and timers of a commit, such as the
	// headers of a trace. It gets the ctx of the commit, concurrently, and what it returns comes
	// back with each entry, by its method Carried, however much later. With nil, and with an empty
	// map, nothing is stored. There is room for 32 names and 4,096 bytes, names and texts together.
	// Of more the longest are left out, and the log tells: no commit fails for it.
	Carry func(ctx context.Context) map[string]string
	// OnDamaged is called for each document that a sweep, a page or Adopt went past
	// because it cannot be read. It must not block. Nil ignores them.
	OnDamaged func(*DamagedError)
	// FinishedStatuses are the statuses that set finished_at. Nil is DONE,
	// CANCELLED, FAILED; empty and not nil is none.
	FinishedStatuses []string
	// ProcessedMax is how many event ids an execution remembers, the newest. 0 is
	// 1000; negative keeps all, which grows the document for ever.
	ProcessedMax int
	// TraceMax is how many trace steps an execution keeps, the newest. 0 is 200;
	// negative keeps all.
	TraceMax int
	// SeqBlock is how many outbox and spawn numbers are reserved ahead at a time, to be
	// given without asking the server. With 0 and 1 it is asked, for one more round trip,
	// and numbers rise across executions in the order of allocation. Negative is refused.
	SeqBlock int
	// WarnBytes is the size of the encoded contents of one commit, in bytes, above
	// which a warning is logged. 0 is 4 MiB; negative never warns. The size of a whole
	// document is told by Inspect.
	WarnBytes int
	// WriteConcern of every write. Nil is majority, journaled; a majority is w: 1 on a
	// standalone, where MongoDB 8 does not wait for the journal else. An unacknowledged one
	// is refused, and so is what no server or the driver takes: an empty one, and a W that
	// is neither a string nor an int from 1 to 50. Anything less than majority can lose
	// acknowledged commits on a failover, and reads are then local.
	WriteConcern *writeconcern.WriteConcern
	// RelayKinds says which of outbox, spawns and timers make an execution due for a
	// claim and a relay. 0 is all three.
	RelayKinds Kind
	// ClaimByDefinition allows RelayConfig.Definitions and ClaimOptions.DefinitionID. Setup then
	// adds an index by which their cost does not depend on the backlogs of other definitions.
	// Processes need not agree on it.
	ClaimByDefinition bool
	// OpTimeout bounds each server command where ctx has no deadline, but not the one by
	// which Setup builds indexes. A shorter Timeout of the client counts in its place. 0 is
	// 10 s; negative is refused.
	OpTimeout time.Duration
	// OutcomeTimeout is how long Commit asks what became of a write whose reply was
	// lost, even when ctx has ended. In a handler, the end of RelayConfig.StopTimeout cuts it
	// short. 0 is 2 s; negative is refused.
	OutcomeTimeout time.Duration
}

// Clock tells the time. It is used concurrently.
type Clock interface{ Now() time.Time }

type systemClock struct{}

func (systemClock) Now() time.Time { return time.Now() }

// Kind is a set of kinds of work: what a relay delivers.
type Kind uint8 // with the bits of document.Kinds

// The kinds of work that an execution can owe.
const (
	KindOutbox Kind = 1 << iota
	KindSpawn
	KindTimer

	kindAll = KindOutbox | KindSpawn | KindTimer
)

func (c Config) withDefaults() Config {
	c.Database = cmp.Or(c.Database, defaultDatabase)
	if c.Codec == nil {
		c.Codec = jsonCodec{}
	}
	if c.Clock == nil {
		c.Clock = systemClock{}
	}
	c.Logger = texts.Logger(c.Logger)
	if c.OnDamaged == nil {
		c.OnDamaged = func(*DamagedError) {}
	}
	if c.FinishedStatuses == nil {
		c.FinishedStatuses = []string{"DONE", "CANCELLED", "FAILED"}
	}
	c.ProcessedMax = cmp.Or(c.ProcessedMax, defaultProcessedMax)
	c.TraceMax = cmp.Or(c.TraceMax, defaultTraceMax)
	c.SeqBlock = cmp.Or(c.SeqBlock, 1)
	c.WarnBytes = cmp.Or(c.WarnBytes, defaultWarnBytes)
	if c.WriteConcern == nil {
		journal := true
		c.WriteConcern = &writeconcern.WriteConcern{W: writeconcern.WCMajority, Journal: &journal}
	}
	c.RelayKinds = cmp.Or(c.RelayKinds, kindAll)
	c.OpTimeout = cmp.Or(c.OpTimeout, defaultOpTimeout)
	c.OutcomeTimeout = cmp.Or(c.OutcomeTimeout, defaultOutcomeTimeout)
	return c
}

// rules are what of a Config that has its defaults decides about documents.
func (c Config) rules() document.Rules {
	finished := make(map[string]bool, len(c.FinishedStatuses))
	for _, status := range c.FinishedStatuses {
		finished[status] = true
	}
	return document.Rules{Relayed: document.Kinds(c.RelayKinds), Finished: finished, ProcessedMax: c.ProcessedMax, TraceMax: c.TraceMax}
}

// validate checks a Config that has its defaults.
func (c Config) validate() error {
	if reason := mongox.DatabaseNameProblem(c.Database); reason != "" {
		return invalid("Config.Database", reason)
	}
	if reason := mongox.PrefixProblem(c.Database, c.Prefix, "executions"); reason != "" {
		return invalid("Config.Prefix", reason)
	}
	if reason := hopelessConcern(c.WriteConcern); reason != "" {
		return invalid("Config.WriteConcern", reason)
	}
	if c.RelayKinds&^kindAll != 0 {
		return invalid("Config.RelayKinds", fmt.Sprintf("has unknown kinds %#x", uint8(c.RelayKinds&^kindAll)))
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
			return invalid(f.name, "is negative")
		}
	}
	for _, f := range []struct {
		name  string
		limit int
	}{{"Config.ProcessedMax", c.ProcessedMax}, {"Config.TraceMax", c.TraceMax}} {
		if f.limit > math.MaxInt32 {
			return invalid(f.name, "is above what the server counts in 32 bits")
		}
	}
	const million = 1_000_000
	if c.SeqBlock > million {
		return invalid("Config.SeqBlock", "is above 1,000,000")
	}
	for i, s := range c.FinishedStatuses {
		if err := validText(fmt.Sprintf("Config.FinishedStatuses[%d]", i), s); err != nil {
			return err
		}
	}
	return nil
}

// hopelessConcern says why no write can succeed, or be known to have; empty: one can.
func hopelessConcern(wc *writeconcern.WriteConcern) (reason string) {
	const members = 50 // of a replica set at most
	switch w := wc.W.(type) {
	case nil:
		if wc.Journal == nil {
			return "is empty: leave it nil for majority, journaled"
		}
	case string:
		if w == "" {
			return "has an empty W"
		}
	case int:
		switch {
		case w == 0:
			return "is unacknowledged, a commit could not be told from a loss"
		case w < 0 || w > members:
			return fmt.Sprintf("has the W %d, MongoDB takes 1 to %d", w, members)
		}
	default:
		return fmt.Sprintf("has a W of type %T, the driver takes a string or an int", w)
	}
	return ""
}
