package mongostore

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/codec"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
)

// Entry is what waits in the document of an execution until it is delivered: an event
// (OutboxEntry), a child to create (SpawnEntry) or a Timer. An execution owes the entries
// that its document holds. Entries are plain data and may travel.
type Entry interface {
	// EntryID is unique and stable: deduplicate deliveries by it.
	EntryID() string
	entry()
}

// OutboxEntry is an emitted event that waits for delivery.
type OutboxEntry struct {
	// ExecutionID emitted it.
	ExecutionID string
	// TargetID is the execution to deliver to; empty: no target.
	TargetID string
	// Seq is its number, rising within an execution.
	Seq int64
	// Event is the encoded event.
	Event []byte
	// Token is the lease it was claimed under; empty: from a sweep.
	Token string
	// Attempt counts deliveries, 1 the first; 0: from a sweep.
	Attempt int

	codec   Codec  // nil: JSON text
	carried string // by Config.Carry, as JSON
}

// SpawnEntry is a child execution that waits for its creation.
type SpawnEntry struct {
	// ParentID asked for it; ChildID is to be created; RootPath is where it starts.
	ParentID, ChildID, RootPath string
	// Seq is its number, rising within an execution.
	Seq int64
	// Input is the BSON document that the parent gave.
	Input bson.Raw
	// Token is the lease it was claimed under; empty: from a sweep.
	Token string
	// Attempt counts deliveries, 1 the first; 0: from a sweep.
	Attempt int

	carried string // by Config.Carry, as JSON
}

// Timer is an armed timer.
type Timer struct {
	// ExecutionID armed it under Path.
	ExecutionID, Path string
	// FireAt is when it is due, in UTC: what was armed to the microsecond comes back
	// equal until March 2242 (see TimerOp.FireAt), and what harel armed finer is exact.
	FireAt time.Time
	// Token is the lease it was claimed under; empty: from a sweep.
	Token string
	// Attempt counts deliveries, 1 the first; 0: from a sweep.
	Attempt int

	carried string // by Config.Carry, as JSON
}

// Decode reads the event into v, by JSON or by Config.Codec, whichever wrote it.
// Returns ErrDamaged if the event cannot be decoded.
func (e OutboxEntry) Decode(v any) error {
	unmarshal := json.Unmarshal
	if e.codec != nil {
		unmarshal = e.codec.Unmarshal
	}
	if err := unmarshal(e.Event, v); err != nil {
		return undecodable(e.ExecutionID, "outbox.event", v, e.codec == nil && json.Valid(e.Event), err).ofSeq(e.Seq)
	}
	return nil
}

// Decode reads Input into v, by bson tags, else json tags; documents inside a
// map[string]any become maps. Returns ErrDamaged if it cannot be decoded.
func (e SpawnEntry) Decode(v any) error {
	if err := codec.DecodeDocument(e.Input, v); err != nil {
		return undecodable(e.ParentID, "spawns.context", v, e.Input.Validate() == nil, err).ofSeq(e.Seq)
	}
	return nil
}

// EntryID is outbox:<execution>:<seq>.
func (e OutboxEntry) EntryID() string {
	return "outbox:" + e.ExecutionID + ":" + strconv.FormatInt(e.Seq, 10)
}

// EntryID is spawn:<execution>:<seq>.
func (e SpawnEntry) EntryID() string {
	return "spawn:" + e.ParentID + ":" + strconv.FormatInt(e.Seq, 10)
}

// EntryID is timeout:<execution>:<path>:<fire_at>, as harel makes it: the same
// path armed again for the same time has the same id. Where the path holds colons,
// their number follows, because part of it could be of the execution's id.
func (t Timer) EntryID() string {
	id := "timeout:" + t.ExecutionID + ":" + t.Path + ":" + pythonFloat(document.Seconds(t.FireAt))
	if colons := strings.Count(t.Path, ":"); colons > 0 {
		id += ":" + strconv.Itoa(colons) // fire_at never is a whole number without a point
	}
	return id
}

func (OutboxEntry) entry() {}
func (SpawnEntry) entry()  {}
func (Timer) entry()       {}

// pythonFloat writes f as Python's repr does, which harel puts into its ids.
func pythonFloat(f float64) string {
	if abs := math.Abs(f); abs != 0 && (abs < 1e-4 || abs >= 1e16) {
		return strconv.FormatFloat(f, 'e', -1, 64)
	}
	s := strconv.FormatFloat(f, 'f', -1, 64)
	if !strings.Contains(s, ".") {
		s += ".0"
	}
	return s
}

// entryKey says where an entry stands, and under what lease it was claimed.
type entryKey struct {
	document.Key
	execution, token string
	attempt          int
}

// keyOf gives the key of e, if it is one that can be stored; its errors name a part of the entry.
func keyOf(e Entry) (key entryKey, err error) {
	owner := ".ExecutionID"
	switch e := e.(type) {
	case OutboxEntry:
		key = entryKey{document.Key{Kind: document.Outbox, Seq: e.Seq}, e.ExecutionID, e.Token, e.Attempt}
	case SpawnEntry:
		key = entryKey{document.Key{Kind: document.Spawns, Seq: e.Seq}, e.ParentID, e.Token, e.Attempt}
		owner = ".ParentID"
	case Timer:
		at := document.Seconds(e.FireAt)
		timer := document.Key{Kind: document.Timers, Path: e.Path, Names: pathNames(e.Path), At: at, Carried: e.carried != ""}
		key = entryKey{timer, e.ExecutionID, e.Token, e.Attempt}
		err = optionalText(".Path", e.Path)
	default:
		return key, invalid("", fmt.Sprintf("is a %T, not an OutboxEntry, SpawnEntry or Timer", e))
	}
	key.Leased = key.token != ""
	return key, cmp.Or(err, validText(owner, key.execution))
}

// validKeys gives the keys of the argument entries.
func validKeys[E Entry](entries []E) ([]entryKey, error) {
	keys := make([]entryKey, len(entries))
	for i, e := range entries {
		var err error
		if keys[i], err = keyOf(e); err != nil {
			return nil, atIndex("entries", i, err)
		}
	}
	return keys, nil
}

// holder finds the execution of the entry. With a Token it must hold the lease.
func (k entryKey) holder() bson.D {
	if k.token == "" {
		return document.ByID(k.execution)
	}
	return document.HeldBy(k.execution, k.token)
}

func (s *Store) readOutboxEntry(r *document.Reader, entry bson.Raw) OutboxEntry {
	e := OutboxEntry{ExecutionID: r.ID, Seq: r.Seq(document.Outbox, entry), TargetID: r.TextIn(entry, "outbox", "target_id"), carried: document.Carried(entry)}
	data, text := r.Encoded("outbox.event", entry.Lookup("event"))
	e.Event = data
	if !text {
		e.codec = s.cfg.Codec
	}
	return e
}

func readSpawnEntry(r *document.Reader, entry bson.Raw) SpawnEntry {
	e := SpawnEntry{
		ParentID: cmp.Or(r.TextIn(entry, "spawns", "parent_id"), r.ID),
		ChildID:  r.TextIn(entry, "spawns", "child_id"),
		RootPath: r.TextIn(entry, "spawns", "root_path"),
		Seq:      r.Seq(document.Spawns, entry),
		Input:    slices.Clone(rawbson.Empty),
		carried:  document.Carried(entry),
	}
	if v := entry.Lookup("context"); !rawbson.Missing(v) {
		doc, ok := v.DocumentOK()
		if !ok {
			r.Damaged("spawns.context", "is "+rawbson.TypeName(v)+", not a document")
		}
		e.Input = slices.Clip(doc) // what is appended to it must not go into the next entry
	}
	if e.ChildID == "" {
		r.Damaged("spawns.child_id", "is missing or empty")
	}
	return e
}

// timersOf makes timers of what stands in a document, the earliest first.
func timersOf(id string, armed []document.Armed) []Timer {
	var timers []Timer
	for _, t := range armed {
		timers = append(timers, Timer{ExecutionID: id, Path: decodePath(t.Field), FireAt: document.Time(t.At), carried: t.Carried})
	}
	slices.SortStableFunc(timers, func(a, b Timer) int { return a.FireAt.Compare(b.FireAt) })
	return timers
}
