package mongostore

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"reflect"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Changes holds everything that one Commit writes besides the snapshot. The zero value writes only the
// snapshot. Commit neither modifies nor retains it.
type Changes struct {
	// Emits are events to deliver, in this order and after the execution's earlier events.
	Emits []Emit
	// Spawns are child executions to create, in this order.
	Spawns []Spawn
	// Timers are armed and cancelled in order; the last operation on a path wins.
	Timers []TimerOp
	// Processed is the ID of the event that this commit handles, or empty. The execution keeps the ID until it is deleted,
	// and skips any later commit with the same ID.
	Processed string
	// Trace is a step to append to the execution's timeline, or nil. It can be a map, a bson.D or a struct (with bson
	// tags, else json tags), and is encoded like Spawn.Input, except that every time becomes a BSON date. The store
	// numbers the steps in their "index" field. A step of more than 32 KiB is rejected with ErrInvalid and ErrTooLarge.
	Trace any
	// Acks are entries of this execution (OutboxEntry, SpawnEntry or Timer) that the commit removes, along with their dead
	// letters. If an entry's Token belongs to a lease that was lost, the commit fails with ErrLeaseLost. So a handler that
	// acks its entry in its commit applies that commit once.
	//
	// An ack removes a timer only if the timer is still set for its FireAt; see docs/store/commits.md#acks. To cancel
	// the retry of a failed event from a timer's handler, see PassedEntries.
	Acks []Entry
	// ReplaceSnapshot overwrites the stored snapshot, and the labels if the execution implements Labeled. By default a
	// commit keeps stored JSON fields that the Go type lacks, and their labels, because a newer release of your program
	// may have written them. Set ReplaceSnapshot to erase them, for example after removing a struct field. It has no
	// effect on a new execution or with a custom Config.Codec. See docs/store/snapshots.md.
	ReplaceSnapshot bool

	secondEventID string // see flowSupport.AddSecondEventID
}

// Events are not tied to Go types, because the store must hold the events of any engine that is built on it.

// Emit is an event for another execution or an external system.
type Emit struct {
	// TargetID is the ID of the receiving execution, or empty if there is none.
	TargetID string
	// Event is encoded by Config.Codec, even if nil; a json.RawMessage is stored unchanged, apart from
	// leading whitespace. A value whose JSON would lose data is rejected with ErrInvalid; see docs/values.md.
	Event any
}

// Spawn is a child execution to be created by the relay.
type Spawn struct {
	// ChildID is the child's ID. It must not be empty.
	ChildID string
	// RootPath is the path of the workflow node at which the child starts; may be empty.
	RootPath string
	// Input is any value that encodes as a BSON document; nil means an empty document. A value that would lose data is
	// rejected with ErrInvalid. See docs/store/commits.md#bson-values.
	Input any
}

// TimerOp arms or cancels one timer of an execution.
type TimerOp struct {
	// Path identifies the timer within the execution. It is any text without NUL.
	Path string
	// FireAt is the timer's due time, in the years 1 to 9999. It must not be zero unless Cancel is set. It is stored to
	// the microsecond, except for distant dates; see docs/workers.md#clocks.
	FireAt time.Time
	// Cancel removes the timer. Cancelling a timer that is not armed is not an error.
	Cancel bool
}

// CommitResult describes an applied commit.
type CommitResult struct {
	// Version is the execution's version after the commit.
	Version int64
	// OutboxSeqs and SpawnSeqs are the sequence numbers assigned to Emits and Spawns, in order. They increase within an
	// execution, and can have gaps.
	OutboxSeqs, SpawnSeqs []int64
	// Deduplicated reports that the call wrote nothing, because its event had been processed or its child existed.
	Deduplicated bool
}

// encodeCommitContents validates and encodes the arguments of Commit, without writing to the database. Commit calls it
// first, so that an invalid commit costs no round trip and no sequence number.
func (s *Store) encodeCommitContents(ctx context.Context, h *Header, exe Execution, ch *Changes) (*document.Contents, error) {
	now, err := s.validatedNowSeconds()
	if err != nil {
		return nil, err
	}
	c := &document.Contents{ID: h.ID, OldVersion: h.Version, Now: now, Promoted: extractQueryableHeaderFields(h), IsJSON: s.usesJSON, Processed: ch.Processed, CarryEnabled: s.cfg.Carry != nil}
	c.IsFinished = s.documentRules.FinalStatuses[h.Status]
	c.SecondID = ch.secondEventID
	if err := cmp.Or(validateHeader(h), validateOptionalText("Changes.Processed", ch.Processed)); err != nil {
		return nil, err
	}
	err = cmp.Or(addLabelsToCommit(c, exe), addTimersToCommit(c, ch.Timers), addAcksToCommit(c, ch.Acks), addSpawnsToCommit(c, ch.Spawns), addTraceToCommit(c, ch.Trace), s.addEmitsToCommit(c, ch.Emits))
	if err != nil {
		return nil, err
	}
	if run, ok := exe.(document.Run); ok {
		c.Tickets = run.TicketsField()
		c.Run = run.RunField(s.flow.origin.name)
	}
	if c.Data, err = s.encodeSnapshot(h, exe); err != nil {
		return nil, err
	}
	if s.usesJSON && !ch.ReplaceSnapshot {
		err = s.keepUnknownJSONMembers(ctx, c, h, exe)
	} else {
		err = s.loadCacheForEventIDs(ctx, h)
	}
	if err != nil {
		return nil, err
	}
	if s.usesJSON {
		c.Data = markSnapshotIntegers(c.Data, h, exe)
	}
	c.Carried = s.encodeMetadata(ctx, c)
	size := c.Size()
	if size > maxDocumentBytes && c.Carried != "" {
		c.Carried = ""
		size = c.Size()
	}
	if size > maxDocumentBytes {
		return nil, newTooLargeError("commit", h.ID, size)
	}
	if s.cfg.WarnBytes > 0 && size > s.cfg.WarnBytes {
		s.cfg.Logger.LogAttrs(context.Background(), slog.LevelWarn, "mongostore: large commit",
			slog.String("execution", h.ID), slog.Int("bytes", size))
	}
	return c, nil
}

func extractQueryableHeaderFields(h *Header) document.Promoted {
	return document.Promoted{DefinitionID: h.DefinitionID, ParentID: h.ParentID, Status: h.Status, Outcome: h.Outcome, ActivePath: h.ActivePath}
}

func validateHeader(h *Header) error {
	if err := validateRequiredText("Header.ID", h.ID); err != nil {
		return err
	}
	for _, f := range [...]struct{ name, value string }{
		{"Header.DefinitionID", h.DefinitionID}, {"Header.ParentID", h.ParentID}, {"Header.Status", h.Status},
		{"Header.Outcome", h.Outcome}, {"Header.ActivePath", h.ActivePath},
	} {
		if err := validateOptionalText(f.name, f.value); err != nil {
			return err
		}
	}
	if h.Version < 0 || h.Version == math.MaxInt64 {
		return invalidFieldError("Header.Version", "must be from 0 to 2^63-2")
	}
	return nil
}

func (s *Store) addEmitsToCommit(c *document.Contents, emits []Emit) error {
	if len(emits) > 0 {
		c.Emits = make([]document.Emit, 0, len(emits))
	}
	for i, emit := range emits {
		e, err := s.encodeEvent(".Event", emit.Event, nil)
		if err == nil {
			err = validateOptionalText(".TargetID", emit.TargetID)
		}
		if err != nil {
			return prefixErrorFieldWithIndex("Changes.Emits", i, err)
		}
		e.Target = emit.TargetID
		c.Emits = append(c.Emits, e)
	}
	return nil
}

// encodeEvent encodes an event, or a value of package flow. For field and readAs, see encodeWithCodec.
func (s *Store) encodeEvent(field string, event any, readAs reflect.Type) (e document.Emit, err error) {
	if raw, ok := event.(json.RawMessage); ok {
		e = document.Emit{Event: bytes.Clone(raw), IsJSON: true}
		err = toValidationError(field, codec.CheckRawJSON(raw))
	} else {
		e.IsJSON = s.usesJSON
		e.Event, err = s.encodeWithCodec(field, event, readAs)
	}
	if e.IsJSON {
		e.Event = codec.MarkIntegers(e.Event, event)
	}
	return e, err
}

func addSpawnsToCommit(c *document.Contents, spawns []Spawn) error {
	if len(spawns) > 0 {
		c.Spawns = make([]document.Spawn, 0, len(spawns))
	}
	for i, spawn := range spawns {
		input, err := codec.EncodeInput(spawn.Input)
		err = toValidationError(".Input", err)
		if err := cmp.Or(validateRequiredText(".ChildID", spawn.ChildID), validateOptionalText(".RootPath", spawn.RootPath), err); err != nil {
			return prefixErrorFieldWithIndex("Changes.Spawns", i, err)
		}
		c.Spawns = append(c.Spawns, document.Spawn{Child: spawn.ChildID, Path: spawn.RootPath, Input: input})
	}
	return nil
}

func addTraceToCommit(c *document.Contents, step any) (err error) {
	if codec.IsNil(step) {
		return nil
	}
	c.Trace, err = encodeTraceStep("Changes.Trace", step)
	return err
}

// addTimersToCommit adds timer operations to a commit. The last operation on each timer path wins.
func addTimersToCommit(c *document.Contents, ops []TimerOp) error {
	indexByField := make(map[string]int, len(ops))
	for i, op := range ops {
		if err := validateTimerOp(op); err != nil {
			return prefixErrorFieldWithIndex("Changes.Timers", i, err)
		}
		t := document.Timer{Field: encodeTimerPath(op.Path), HarelField: pythonTimerFieldName(op.Path), At: document.Seconds(op.FireAt), Cancel: op.Cancel}
		if at, ok := indexByField[t.Field]; ok {
			c.Timers[at] = t
		} else {
			indexByField[t.Field] = len(c.Timers)
			c.Timers = append(c.Timers, t)
		}
	}
	return nil
}

func validateTimerOp(op TimerOp) error {
	switch {
	case op.Cancel:
	case op.FireAt.IsZero():
		return invalidFieldError(".FireAt", "must not be zero unless Cancel is set")
	case !document.FitsTime(op.FireAt):
		return invalidFieldError(".FireAt", "must be in the years 1 to 9999")
	}
	return validateOptionalText(".Path", op.Path)
}

func addAcksToCommit(c *document.Contents, acks []Entry) error {
	for i, entry := range acks {
		key, err := entryKeyOf(entry)
		switch {
		case err != nil:
		case key.executionID != c.ID:
			err = invalidFieldError("", fmt.Sprintf("cannot ack an entry of execution %q in a commit of execution %q", key.executionID, c.ID))
		case key.leaseToken != "" && c.Acks.Token != "" && key.leaseToken != c.Acks.Token:
			err = invalidFieldError(".Token", "must be the same in all acked entries: one commit cannot ack entries of different leases")
		}
		if err != nil {
			return prefixErrorFieldWithIndex("Changes.Acks", i, err)
		}
		c.Acks.Token = cmp.Or(key.leaseToken, c.Acks.Token)
		c.Acks.Keys = append(c.Acks.Keys, key.Key)
		if key.Kind != document.Timers {
			c.Acks.Seqs[key.Kind] = append(c.Acks.Seqs[key.Kind], key.Seq)
		}
	}
	if slices.ContainsFunc(c.Acks.Keys, isTimerKey) {
		addTimerAcks(c)
	}
	return nil
}

// addTimerAcks makes a commit remove the fired timers in c.Acks.Keys, except those that the commit itself reschedules or cancels.
func addTimerAcks(c *document.Contents) {
	hasOp := make(map[string]bool, len(c.Timers))
	for _, op := range c.Timers {
		hasOp[op.Field] = true
	}
	type firing struct {
		field string
		at    float64
	}
	indexByFiring := map[firing]int{}
	isAcked := map[string]bool{}
	for _, key := range c.Acks.Keys {
		if key.Kind != document.Timers || hasOp[key.Names[0]] {
			continue
		}
		acked := document.AckedTimer{Field: key.Names[0], At: key.At, Carried: key.Carried, Leased: key.Leased}
		if len(key.Names) > 1 {
			acked.HarelField = key.Names[1]
		}
		if i, ok := indexByFiring[firing{acked.Field, acked.At}]; ok {
			have := &c.Acks.Timers[i]
			have.Carried = have.Carried || acked.Carried
			have.Leased = have.Leased || acked.Leased
			continue
		}
		c.Acks.Ambiguous = c.Acks.Ambiguous || isAcked[acked.Field]
		isAcked[acked.Field] = true
		indexByFiring[firing{acked.Field, acked.At}] = len(c.Acks.Timers)
		c.Acks.Timers = append(c.Acks.Timers, acked)
	}
}

// hashCommitContents hashes a commit's contents, so that the store can tell when a caller retries the same
// commit. It ignores the order of fields, timers and acks, which is random if they come from Go maps.
func hashCommitContents(c *document.Contents) [32]byte {
	h := sha256.New()
	part := func(b []byte) { fmt.Fprintf(h, "%d:", len(b)); h.Write(b) }
	text := func(format string, args ...any) { part(fmt.Appendf(nil, format, args...)) }
	text("%q %d %q %q %t %q %q", c.ID, c.OldVersion, c.Promoted, c.Labels, c.IsJSON, c.Processed, c.Acks.Token)
	part([]byte(c.SecondID))
	part(c.Data)
	for _, e := range c.Emits {
		text("%q %t", e.Target, e.IsJSON)
		part(e.Event)
	}
	for _, sp := range c.Spawns {
		text("%q %q", sp.Child, sp.Path)
		part(rawbson.Canonical(sp.Input))
	}
	timers := slices.Clone(c.Timers)
	acks := slices.Clone(c.Acks.Timers)
	slices.SortFunc(timers, func(a, b document.Timer) int { return strings.Compare(a.Field, b.Field) })
	for _, t := range timers {
		text("%q %v %t", t.Field, t.At, t.Cancel)
	}
	slices.SortFunc(acks, func(a, b document.AckedTimer) int {
		return cmp.Or(strings.Compare(a.Field, b.Field), cmp.Compare(a.At, b.At))
	})
	for _, t := range acks {
		text("%q %v", t.Field, t.At)
	}
	for _, kind := range document.SequencedKinds {
		text("%d", slices.Sorted(slices.Values(c.Acks.Seqs[kind])))
	}
	part(rawbson.Canonical(c.Trace))
	return [32]byte(h.Sum(nil))
}

// The metadata from Config.Carry is stored as JSON text with each event, spawn and timer of a commit.
// Metadata never makes a commit fail, and is ignored when the store checks whether a commit is a retry.

// Limits on the propagated metadata of one entry.
const (
	maxMetadataKeys  = 32
	maxMetadataBytes = 4 << 10 // keys and values together
)

// Carried returns the metadata that Config.Carry returned for the commit that emitted the event, or nil.
// Encoding the entry, for example with encoding/json, omits the metadata.
func (e OutboxEntry) Carried() map[string]string { return decodeMetadata(e.metadataJSON) }

// Carried returns the metadata that Config.Carry returned for the commit that requested the child, or nil.
// Encoding the entry, for example with encoding/json, omits the metadata.
func (e SpawnEntry) Carried() map[string]string { return decodeMetadata(e.metadataJSON) }

// Carried returns the metadata that Config.Carry returned for the commit that armed the timer, or nil.
// Encoding the timer, for example with encoding/json, omits the metadata.
func (t Timer) Carried() map[string]string { return decodeMetadata(t.metadataJSON) }

// decodeMetadata parses the Config.Carry metadata stored with an entry. It returns nil for invalid JSON, so
// that bad metadata never prevents a delivery.
func decodeMetadata(text string) (metadata map[string]string) {
	if text == "" || json.Unmarshal([]byte(text), &metadata) != nil || len(metadata) == 0 {
		return nil
	}
	return metadata
}

// encodeMetadata returns the result of Config.Carry as JSON, or "" if there is no metadata or the commit adds
// no event, spawn or timer.
func (s *Store) encodeMetadata(ctx context.Context, c *document.Contents) string {
	if !c.CarryEnabled || c.NumEntries() == 0 {
		return ""
	}
	kept := s.carryWithinLimits(ctx, c.ID)
	if len(kept) == 0 {
		return ""
	}
	text, _ := json.Marshal(kept) // encoding a string map cannot fail
	return string(text)
}

// carryWithinLimits calls Config.Carry for execution id, and logs the pairs that it has to drop.
func (s *Store) carryWithinLimits(ctx context.Context, id string) map[string]string {
	kept, dropped := trimMetadataToLimits(s.cfg.Carry(ctx))
	if len(dropped) > 0 {
		s.rateLimitedLog.Warn("mongostore: dropped metadata from Config.Carry that exceeds the limits or is not valid UTF-8", "execution", id, "left_out", strings.Join(dropped, ", "))
	}
	return kept
}

// trimMetadataToLimits drops metadata pairs that are not valid UTF-8 or exceed the size limits, and also
// returns their keys. It prefers to keep short pairs, because important values like trace IDs are short.
func trimMetadataToLimits(metadata map[string]string) (kept map[string]string, dropped []string) {
	size := func(name string) int { return len(name) + len(metadata[name]) }
	kept = make(map[string]string, len(metadata))
	bytes := 0
	for _, name := range slices.SortedFunc(maps.Keys(metadata), func(a, b string) int { return cmp.Or(size(a)-size(b), cmp.Compare(a, b)) }) {
		if len(kept) == maxMetadataKeys || bytes+size(name) > maxMetadataBytes || !utf8.ValidString(name) || !utf8.ValidString(metadata[name]) {
			dropped = append(dropped, name)
			continue
		}
		kept[name] = metadata[name]
		bytes += size(name)
	}
	return kept, dropped
}

// tryDropMetadataAfterRejection removes the optional Config.Carry metadata from a rejected commit, so that a retry can
// succeed. It does so, and returns true, only if the document was too large or a field had the wrong type.
func (s *Store) tryDropMetadataAfterRejection(a *commitAttempt, writeErr error) bool {
	if a == nil || a.Carried == "" || !errors.Is(writeErr, ErrTooLarge) && !mongox.HasCode(writeErr, wrongFieldTypeErrorCodes...) {
		return false
	}
	s.rateLimitedLog.Warn("mongostore: server rejected a commit; retrying it without the propagated metadata from Config.Carry", "execution", a.ID, "error", writeErr)
	a.Contents.Carried = ""
	return true
}
