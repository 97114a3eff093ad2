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
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/rawbson"
)

// Changes is everything beside the snapshot that one Commit writes. The zero
// value changes nothing else. Commit does not keep or change it.
type Changes struct {
	// Emits are events to deliver, in this order.
	Emits []Emit
	// Spawns are child executions to create, in this order.
	Spawns []Spawn
	// Timers are armed and cancelled in order; of one path the last one wins.
	Timers []TimerOp
	// Processed is the id of the event that this commit handles; empty: none. It is
	// remembered for deduplication together with the newest Config.ProcessedMax.
	Processed string
	// Trace is one step of the timeline; nil: none. It is any value that encodes as a
	// BSON document: a map, a bson.D, or a struct (by bson tags, else json tags). What it
	// holds is stored as Spawn.Input is. Its field index is set by the store.
	Trace any
	// Acks are entries of this same execution, an OutboxEntry, SpawnEntry or Timer
	// each, that are gone with the same update. Those with a Token make the commit
	// fail with ErrLeaseLost once the lease is not held any more. A timer goes only
	// if it still stands at its FireAt. If this commit arms it again, or a later one under the
	// lease of its Token, that is a new timer, even for the same time. The dead letter of an
	// acked entry is removed too. A timer's handler withdraws a pending event by acking it: see
	// PassedEntries.
	Acks []Entry
	// ReplaceSnapshot stores exactly the encoding of the value, and exactly its labels if it is
	// Labeled. By default a commit keeps the stored members that the value's type does not have.
	// Set it to erase those, such as a field that was removed or is now tagged json:"-"; it also
	// erases those that a newer release of the program wrote. It needs no read, and has no effect
	// on a new execution or with another Config.Codec.
	ReplaceSnapshot bool
}

// Emit is an event for another execution, or for the outside.
type Emit struct {
	// TargetID is the execution to deliver to; empty: no target.
	TargetID string
	// Event is encoded by Config.Codec, nil too; a json.RawMessage is stored as it is. JSON
	// that holds text which is not UTF-8 is refused; see also Config.StrictJSON.
	Event any
}

// Spawn is a child execution to be created by the relay.
type Spawn struct {
	// ChildID is the child's id, not empty.
	ChildID string
	// RootPath is the node that the child starts from; may be empty.
	RootPath string
	// Input is any value that encodes as a BSON document, nil an empty one. It is
	// stored as context. Inside, a type without exported fields, such as a decimal, a
	// big.Int or a netip.Addr, is its own text, else its own JSON as BSON; a json.Number is
	// a Decimal128 where a double would change it. What would be lost is refused, and
	// ValidationError.Field has its path, such as Changes.Spawns[0].Input.items[2].amount.
	Input any
}

// TimerOp arms or cancels the timer of one node path.
type TimerOp struct {
	// Path names the timer within the execution; any text without NUL.
	Path string
	// FireAt is when it is due, between the years 1 and 9999. It is stored as a double of
	// seconds, so it is kept to the microsecond from 1698 until March 2242 (and today to a
	// quarter of one), and further away to 1 µs until 2514, 2 µs until 3058, 15 µs in 9999.
	// The zero time is refused unless Cancel is set.
	FireAt time.Time
	// Cancel removes the timer; one that is not armed is no error.
	Cancel bool
}

// CommitResult is what a landed commit did.
type CommitResult struct {
	// Version is the execution's version now.
	Version int64
	// OutboxSeqs and SpawnSeqs are the numbers given to Emits and Spawns, in order.
	OutboxSeqs, SpawnSeqs []int64
	// Deduplicated says, from Commit, that Processed had been recorded before (the
	// rest has landed); from Update, that fn did not run; from CreateChild, that the
	// child was there.
	Deduplicated bool
}

// contents checks and encodes what Commit was given, before anything is numbered or written. In h
// it changes Version while the codec runs, and sets it back.
func (s *Store) contents(ctx context.Context, h *Header, exe Execution, ch *Changes) (*document.Contents, error) {
	now, err := s.soundNow()
	if err != nil {
		return nil, err
	}
	c := &document.Contents{ID: h.ID, Old: h.Version, Now: now, Promoted: promotedOf(h), Text: s.textCodec, Processed: ch.Processed, Carries: s.cfg.Carry != nil}
	if err := cmp.Or(validHeader(h), optionalText("Changes.Processed", ch.Processed)); err != nil {
		return nil, err
	}
	err = cmp.Or(addLabels(c, exe), addTimers(c, ch.Timers), addAcks(c, ch.Acks), addSpawns(c, ch.Spawns), addTrace(c, ch.Trace), s.addEmits(c, ch.Emits))
	if err != nil {
		return nil, err
	}
	if c.Data, err = s.snapshot(h, exe); err != nil {
		return nil, err
	}
	if s.textCodec && !ch.ReplaceSnapshot {
		if err := s.keepUnknown(ctx, c, h, exe); err != nil {
			return nil, err
		}
	}
	c.Carried = s.carry(ctx, c)
	size := c.Size()
	if size > maxDocument && c.Carried != "" {
		c.Carried = ""
		size = c.Size()
	}
	if size > maxDocument {
		return nil, tooLarge("commit", h.ID, size)
	}
	if s.cfg.WarnBytes > 0 && size > s.cfg.WarnBytes {
		s.cfg.Logger.LogAttrs(context.Background(), slog.LevelWarn, "mongostore: large commit",
			slog.String("execution", h.ID), slog.Int("bytes", size))
	}
	return c, nil
}

func promotedOf(h *Header) document.Promoted {
	return document.Promoted{DefinitionID: h.DefinitionID, ParentID: h.ParentID, Status: h.Status, Outcome: h.Outcome, ActivePath: h.ActivePath}
}

func validHeader(h *Header) error {
	if err := validText("Header.ID", h.ID); err != nil {
		return err
	}
	for _, f := range [...]struct{ name, value string }{
		{"Header.DefinitionID", h.DefinitionID}, {"Header.ParentID", h.ParentID}, {"Header.Status", h.Status},
		{"Header.Outcome", h.Outcome}, {"Header.ActivePath", h.ActivePath},
	} {
		if err := optionalText(f.name, f.value); err != nil {
			return err
		}
	}
	if h.Version < 0 || h.Version == math.MaxInt64 {
		return invalid("Header.Version", "is negative, or the last there is")
	}
	return nil
}

func (s *Store) addEmits(c *document.Contents, emits []Emit) error {
	if len(emits) > 0 {
		c.Emits = make([]document.Emit, 0, len(emits))
	}
	for i, emit := range emits {
		e, err := s.encodeEvent(c.ID, emit.Event)
		if err == nil {
			err = optionalText(".TargetID", emit.TargetID)
		}
		if err != nil {
			return atIndex("Changes.Emits", i, err)
		}
		e.Target = emit.TargetID
		c.Emits = append(c.Emits, e)
	}
	return nil
}

func (s *Store) encodeEvent(id string, event any) (document.Emit, error) {
	if raw, ok := event.(json.RawMessage); ok {
		if !json.Valid(raw) {
			return document.Emit{}, invalid(".Event", "is a json.RawMessage that is not JSON")
		}
		return document.Emit{Event: bytes.Clone(raw), Text: true}, s.checkJSON(id, ".Event", raw, raw)
	}
	data, err := s.encode(id, ".Event", event)
	return document.Emit{Event: data, Text: s.textCodec}, err
}

func addSpawns(c *document.Contents, spawns []Spawn) error {
	if len(spawns) > 0 {
		c.Spawns = make([]document.Spawn, 0, len(spawns))
	}
	for i, spawn := range spawns {
		input, err := encodeDocument(".Input", spawn.Input)
		if err := cmp.Or(validText(".ChildID", spawn.ChildID), optionalText(".RootPath", spawn.RootPath), err); err != nil {
			return atIndex("Changes.Spawns", i, err)
		}
		c.Spawns = append(c.Spawns, document.Spawn{Child: spawn.ChildID, Path: spawn.RootPath, Input: input})
	}
	return nil
}

func addTrace(c *document.Contents, step any) (err error) {
	if codec.IsNil(step) {
		return nil
	}
	c.Trace, err = encodeDocument("Changes.Trace", step)
	return err
}

// encodeDocument encodes a value of the user that is stored as BSON.
func encodeDocument(field string, v any) (bson.Raw, error) {
	doc, err := codec.EncodeDocument(v)
	var refused *codec.Refusal
	if errors.As(err, &refused) {
		return nil, &ValidationError{Field: field + refused.Path, Reason: refused.Reason, cause: refused.Cause}
	}
	return doc, nil
}

// addTimers keeps the last op of each path, in the order of the paths' first ops.
func addTimers(c *document.Contents, ops []TimerOp) error {
	for i, op := range ops {
		if err := validTimerOp(op); err != nil {
			return atIndex("Changes.Timers", i, err)
		}
		t := document.Timer{Field: encodePath(op.Path), Other: harelName(op.Path), At: document.Seconds(op.FireAt), Cancel: op.Cancel}
		if at := slices.IndexFunc(c.Timers, func(have document.Timer) bool { return have.Field == t.Field }); at >= 0 {
			c.Timers[at] = t
		} else {
			c.Timers = append(c.Timers, t)
		}
	}
	return nil
}

func validTimerOp(op TimerOp) error {
	switch {
	case op.Cancel:
	case op.FireAt.IsZero():
		return invalid(".FireAt", "is zero and Cancel is not set")
	case !document.FitsTime(op.FireAt):
		return invalid(".FireAt", "is outside the years 1 to 9999")
	}
	return optionalText(".Path", op.Path)
}

// digest tells whether two commits have the same contents. It is only made for one that ended
// open. Documents count as sets of fields, because a Go map encodes in another order each time;
// timers and acks are sets too, because engines fill them from maps.
func digest(c *document.Contents) [32]byte {
	h := sha256.New()
	part := func(b []byte) { fmt.Fprintf(h, "%d:", len(b)); h.Write(b) }
	text := func(format string, args ...any) { part(fmt.Appendf(nil, format, args...)) }
	text("%q %d %q %q %t %q %q", c.ID, c.Old, c.Promoted, c.Labels, c.Text, c.Processed, c.Acks.Token)
	part(c.Data)
	for _, e := range c.Emits {
		text("%q %t", e.Target, e.Text)
		part(e.Event)
	}
	for _, sp := range c.Spawns {
		text("%q %q", sp.Child, sp.Path)
		part(rawbson.Canonical(sp.Input))
	}
	timers, acks := slices.Clone(c.Timers), slices.Clone(c.Acks.Timers)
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
	for _, kind := range document.Numbered {
		text("%d", slices.Sorted(slices.Values(c.Acks.Seqs[kind])))
	}
	part(rawbson.Canonical(c.Trace))
	return [32]byte(h.Sum(nil))
}

// What Config.Carry returns at a commit is stored with each entry of it, as JSON text, and comes back with
// the entry. It says how the commit came about, and not what is in it: so a commit never fails for it, and
// is the same one when it is repeated with another.

// The most that goes along with an entry.
const (
	carriedNames = 32
	carriedBytes = 4 << 10 // of names and texts together
)

// Carried is what Config.Carry returned for the commit that emitted the event; nil: nothing. It stays
// behind where the entry is encoded, as by encoding/json.
func (e OutboxEntry) Carried() map[string]string { return carriedBy(e.carried) }

// Carried is what Config.Carry returned for the commit that asked for the child; nil: nothing. It stays
// behind where the entry is encoded, as by encoding/json.
func (e SpawnEntry) Carried() map[string]string { return carriedBy(e.carried) }

// Carried is what Config.Carry returned for the commit that armed the timer; nil: nothing. It stays
// behind where the timer is encoded, as by encoding/json.
func (t Timer) Carried() map[string]string { return carriedBy(t.carried) }

// carriedBy reads what goes along with an entry. What cannot be read is nothing: it is no part of the entry.
func carriedBy(text string) (carried map[string]string) {
	if text == "" || json.Unmarshal([]byte(text), &carried) != nil || len(carried) == 0 {
		return nil
	}
	return carried
}

// carry asks Config.Carry what goes along with the entries of a commit, if it has any.
func (s *Store) carry(ctx context.Context, c *document.Contents) string {
	if !c.Carries || c.Entries() == 0 {
		return ""
	}
	given := s.cfg.Carry(ctx)
	kept, leftOut := fitting(given)
	if len(leftOut) > 0 {
		s.seldom.Warn("mongostore: Config.Carry gave more than can go along, or what is not UTF-8", "execution", c.ID, "left_out", strings.Join(leftOut, ", "))
	}
	if len(kept) == 0 {
		return ""
	}
	text, _ := json.Marshal(kept) // always encodes
	return string(text)
}

// fitting gives what can go along, the shortest first, and the names of the rest: the id of a trace is short,
// and what users add to it may be long.
func fitting(given map[string]string) (kept map[string]string, leftOut []string) {
	size := func(name string) int { return len(name) + len(given[name]) }
	kept = make(map[string]string, len(given))
	bytes := 0
	for _, name := range slices.SortedFunc(maps.Keys(given), func(a, b string) int { return cmp.Or(size(a)-size(b), cmp.Compare(a, b)) }) {
		if len(kept) == carriedNames || bytes+size(name) > carriedBytes || !utf8.ValidString(name) || !utf8.ValidString(given[name]) {
			leftOut = append(leftOut, name)
			continue
		}
		kept[name] = given[name]
		bytes += size(name)
	}
	return kept, leftOut
}

// leaveBehind lets the commit go without what goes along, if that is why it was refused, and reports whether
// it did: the document has no room for it, or somebody has written something else into its field.
func (s *Store) leaveBehind(a *attempt, refusal error) bool {
	if a == nil || a.Carried == "" || !errors.Is(refusal, ErrTooLarge) && !mongox.HasCode(refusal, damageCodes...) {
		return false
	}
	s.seldom.Warn("mongostore: what Config.Carry gave is left out, the document does not take it", "execution", a.ID, "error", refusal)
	a.Contents.Carried = ""
	return true
}
