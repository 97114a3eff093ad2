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

	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Entry is an item stored in an execution's document until it is delivered: an event (OutboxEntry), a child
// to create (SpawnEntry) or a Timer. Such an entry is called pending. Entries are plain data and may be
// passed between processes.
type Entry interface {
	// EntryID returns a unique ID that is the same in every delivery of the entry. Use it to deduplicate deliveries. A
	// timer that is armed again with the same path and time has the same ID.
	EntryID() string
	isEntry()
}

// OutboxEntry is an emitted event awaiting delivery.
type OutboxEntry struct {
	// ExecutionID is the execution that emitted the event.
	ExecutionID string
	// TargetID is the execution to deliver to, or empty if the event has no target.
	TargetID string
	// Seq is the event's sequence number, which increases within an execution.
	Seq int64
	// Event is the encoded event.
	Event []byte
	// Token is the token of the lease that the entry was claimed under. It is empty if the entry was read
	// without a lease, as by PendingOutbox.
	Token string
	// Attempt is the number of this delivery attempt, starting at 1, or 0 if read without a lease.
	Attempt int

	codec        Codec  // decodes Event; nil if Event is JSON text
	metadataJSON string // the metadata from Config.Carry, as JSON
	wasBuried    bool   // the event was a dead letter and has been requeued; recorded only in a queue of package flow
}

// SpawnEntry is a request to create a child execution.
type SpawnEntry struct {
	// ParentID is the parent, and ChildID is the execution to create. RootPath names the node of the workflow
	// definition at which the child starts, such as "Fulfil.Ship".
	ParentID, ChildID, RootPath string
	// Seq is the spawn's sequence number, which increases within an execution.
	Seq int64
	// Input is the BSON document that the parent passed to the child.
	Input bson.Raw
	// Token is the token of the lease that the entry was claimed under. It is empty if the entry was read
	// without a lease, as by PendingSpawns.
	Token string
	// Attempt is the number of this delivery attempt, starting at 1, or 0 if read without a lease.
	Attempt int

	metadataJSON string // the metadata from Config.Carry, as JSON
}

// Timer is a timer that a commit has armed with Changes.Timers. It is delivered at or after FireAt.
type Timer struct {
	// ExecutionID is the execution that armed the timer, and Path is the timer's name within it.
	ExecutionID, Path string
	// FireAt is when the timer is due, in UTC. Times with microsecond precision round-trip exactly until
	// March 2242 (see TimerOp.FireAt). Finer times stored by the Python library harel are preserved too.
	FireAt time.Time
	// Token is the token of the lease that the timer was claimed under. It is empty if the timer was read
	// without a lease, as by DueTimers.
	Token string
	// Attempt is the number of this delivery attempt, starting at 1, or 0 if read without a lease.
	Attempt int

	metadataJSON string // the metadata from Config.Carry, as JSON
}

// Decode decodes the event into v, with JSON or Config.Codec, whichever encoded it. Returns ErrDamaged if the
// event cannot be decoded. With JSON, that includes a field that seems to have been renamed; see
// docs/values.md#changing-an-events-type. Return that error from a handler as it is, so that the relay retries the event.
func (e OutboxEntry) Decode(v any) error {
	unmarshal := codec.DecodeEvent
	if e.codec != nil {
		unmarshal = e.codec.Unmarshal
	}
	if err := unmarshal(e.Event, v); err != nil {
		return newDecodeError(e.ExecutionID, "outbox.event", v, e.codec == nil && json.Valid(e.Event), err).withSeqInReason(e.Seq)
	}
	return nil
}

// Decode decodes Input into v, using bson tags and falling back to json tags. Documents nested in a
// map[string]any become maps. Returns ErrDamaged if Input cannot be decoded.
func (e SpawnEntry) Decode(v any) error {
	if err := codec.DecodeDocument(e.Input, v); err != nil {
		return newDecodeError(e.ParentID, "spawns.context", v, e.Input.Validate() == nil, err).withSeqInReason(e.Seq)
	}
	return nil
}

// EntryID returns "outbox:<execution>:<seq>".
func (e OutboxEntry) EntryID() string {
	return "outbox:" + e.ExecutionID + ":" + strconv.FormatInt(e.Seq, 10)
}

// EntryID returns "spawn:<execution>:<seq>".
func (e SpawnEntry) EntryID() string {
	return "spawn:" + e.ParentID + ":" + strconv.FormatInt(e.Seq, 10)
}

// EntryID returns "timeout:<execution>:<path>:<fire_at>", as the Python library harel does. A timer that is
// armed again with the same path and time has the same ID. If the path contains colons, the number of colons
// is appended. Otherwise execution "a:b" with path "c" would get the same ID as execution "a" with path
// "b:c".
func (t Timer) EntryID() string {
	id := "timeout:" + t.ExecutionID + ":" + t.Path + ":" + formatFloatLikePython(document.Seconds(t.FireAt))
	if colons := strings.Count(t.Path, ":"); colons > 0 {
		id += ":" + strconv.Itoa(colons) // the ID stays unambiguous: a count is all digits, and a time such as 1700000000.0 never is
	}
	return id
}

func (OutboxEntry) isEntry() {}
func (SpawnEntry) isEntry()  {}
func (Timer) isEntry()       {}

// formatFloatLikePython formats f like Python's repr, so that timer IDs match those of the Python library harel.
func formatFloatLikePython(f float64) string {
	if abs := math.Abs(f); abs != 0 && (abs < 1e-4 || abs >= 1e16) {
		return strconv.FormatFloat(f, 'e', -1, 64)
	}
	s := strconv.FormatFloat(f, 'f', -1, 64)
	if !strings.Contains(s, ".") {
		s += ".0"
	}
	return s
}

// entryKey identifies a stored entry and the lease that it was claimed under.
type entryKey struct {
	document.Key
	executionID, leaseToken string
	attemptNumber           int
}

// entryKeyOf validates an entry and returns its key. A validation error names only the entry's field, such as
// ".ExecutionID", so the caller must prepend the name of its argument.
func entryKeyOf(e Entry) (key entryKey, err error) {
	idField := ".ExecutionID"
	switch e := e.(type) {
	case OutboxEntry:
		key = entryKey{document.Key{Kind: document.Outbox, Seq: e.Seq}, e.ExecutionID, e.Token, e.Attempt}
	case SpawnEntry:
		key = entryKey{document.Key{Kind: document.Spawns, Seq: e.Seq}, e.ParentID, e.Token, e.Attempt}
		idField = ".ParentID"
	case Timer:
		at := document.Seconds(e.FireAt)
		timer := document.Key{Kind: document.Timers, Path: e.Path, Names: possibleFieldNamesOfTimer(e.Path), At: at, Carried: e.metadataJSON != ""}
		key = entryKey{timer, e.ExecutionID, e.Token, e.Attempt}
		err = validateOptionalText(".Path", e.Path)
	default:
		return key, invalidFieldError("", fmt.Sprintf("must be an OutboxEntry, SpawnEntry or Timer, not %T", e))
	}
	key.Leased = key.leaseToken != ""
	return key, cmp.Or(err, validateRequiredText(idField, key.executionID))
}

func validateEntryKeys[E Entry](entries []E) ([]entryKey, error) {
	keys := make([]entryKey, len(entries))
	for i, e := range entries {
		var err error
		if keys[i], err = entryKeyOf(e); err != nil {
			return nil, prefixErrorFieldWithIndex("entries", i, err)
		}
	}
	return keys, nil
}

// executionFilter returns a filter for the document of the entry's execution. If the entry has a lease token,
// the filter also requires the document to have that token.
func (k entryKey) executionFilter() bson.D {
	if k.leaseToken == "" {
		return document.ByID(k.executionID)
	}
	return document.HeldBy(k.executionID, k.leaseToken)
}

func (s *Store) readOutboxEntry(r *document.Reader, entry bson.Raw) OutboxEntry {
	e := OutboxEntry{ExecutionID: r.ID, Seq: r.Seq(document.Outbox, entry), TargetID: r.TextIn(entry, "outbox", "target_id"), metadataJSON: document.ReadCarried(entry)}
	data, text := r.Encoded("outbox.event", entry.Lookup("event"))
	e.Event = data
	e.wasBuried = document.WasBuried(entry)
	if !text {
		e.codec = s.cfg.Codec
	}
	return e
}

func readSpawnEntry(r *document.Reader, entry bson.Raw) SpawnEntry {
	e := SpawnEntry{
		ParentID:     cmp.Or(r.TextIn(entry, "spawns", "parent_id"), r.ID),
		ChildID:      r.TextIn(entry, "spawns", "child_id"),
		RootPath:     r.TextIn(entry, "spawns", "root_path"),
		Seq:          r.Seq(document.Spawns, entry),
		Input:        slices.Clone(rawbson.Empty),
		metadataJSON: document.ReadCarried(entry),
	}
	if v := entry.Lookup("context"); !rawbson.IsMissing(v) {
		doc, ok := v.DocumentOK()
		if !ok {
			r.SetDamage("spawns.context", "is "+rawbson.TypeName(v)+", not a document")
		}
		e.Input = slices.Clip(doc) // so that appending to Input cannot overwrite the next entry
	}
	if e.ChildID == "" {
		r.SetDamage("spawns.child_id", "is missing or empty")
	}
	return e
}

func decodeTimers(id string, armed []document.StoredTimer) []Timer {
	var timers []Timer
	for _, t := range armed {
		timers = append(timers, Timer{ExecutionID: id, Path: decodeTimerPath(t.Field), FireAt: document.Time(t.At), metadataJSON: t.Carried})
	}
	slices.SortStableFunc(timers, func(a, b Timer) int { return a.FireAt.Compare(b.FireAt) })
	return timers
}
