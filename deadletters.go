package mongostore

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/document"
)

// DeadLetter is an entry that is no longer retried, with the reason. It stays in its execution's document
// until it is requeued or discarded, or the execution is deleted.
type DeadLetter struct {
	// Entry is an OutboxEntry, a SpawnEntry or a Timer, with its payload. Pass it to Requeue or Discard. For a
	// malformed entry it has the execution ID and any other readable fields; Requeue skips such entries.
	Entry Entry
	// Cause is the text of the last error, or the reason why the entry is malformed.
	Cause string
	// Attempts is the number of delivery attempts.
	Attempts int
	// BuriedAt is when the entry was dead-lettered, by the clock of the store that did so.
	BuriedAt time.Time
}

// Bury makes a pending entry a [DeadLetter], in one atomic update, and stores cause, which may be nil, as the reason.
// The execution's later entries become due at once. It is not an error if the entry no longer exists. A relay's handler
// normally returns a [Permanent] error instead of calling Bury.
//
// Bury does not end a lease, so a relay that has already claimed the entry may still deliver it. A successful delivery
// removes the dead letter, unless the lease holder itself called Bury. See docs/store/relay.md#dead-letters. If you hold the
// lease from Claim, remove the entry from the Lease before you call [Store.Complete].
//
// Returns ErrLeaseLost, and changes nothing, if the entry has a Token that no longer holds the lease. Returns
// ErrInvalid if e is not an entry or has no execution ID, or if ctx has an open transaction.
func (s *Store) Bury(ctx context.Context, e Entry, cause error) error {
	key, err := entryKeyOf(e)
	if err != nil {
		return prefixErrorField("entry", err)
	}
	ctx, err = rejectTransaction(ctx)
	if err != nil {
		return err
	}
	scope := s.leaseScopeFor(ctx, key.executionID)
	scope.invalidateCache()
	if err = s.deadLetterEntry(ctx, key, cause, key.Leased || scope != nil); err == nil {
		scope.markEntryRemoved(key.Key)
	}
	if key.leaseToken == "" { // the execution's later entries are due now; without a lease holder to deliver them, wake a relay
		s.wakeRelays(key.executionID, nil, s.now())
	}
	return err
}

func (s *Store) deadLetterEntry(ctx context.Context, key entryKey, cause error, byLeaseHolder bool) error {
	now, err := s.validatedNowSeconds()
	if err != nil {
		return err
	}
	buryWithCause := func(cause string) (int64, error) {
		return s.updateWithRetry(ctx, key.executionFilter(), s.documentRules.Bury(key.Key, document.BuryParams{Cause: cause, Attempts: key.attemptNumber, ByHolder: byLeaseHolder}, now))
	}
	matched, err := buryWithCause(texts.ErrorText(cause))
	if isDocumentFull(err) {
		matched, err = buryWithCause("") // the document has no space for the reason
	}
	if err == nil && matched == 0 && key.leaseToken != "" {
		err = &LeaseLostError{IDs: []string{key.executionID}}
	}
	return wrapDriverError("dead-letter an entry of", key.executionID, err)
}

// deadLetterMalformedEntries moves malformed entries, unchanged, to the dead letters. It sends one update per
// entry, because together they may exceed the size limit of a command.
func (s *Store) deadLetterMalformedEntries(ctx context.Context, l *Lease, malformed []document.MalformedEntry) error {
	for _, m := range malformed {
		damage := newDamagedError(l.ExecutionID, &m.Damage, nil)
		matched, err := s.updateWithRetry(ctx, document.HeldBy(l.ExecutionID, l.Token), document.BuryMalformed(m, texts.ErrorText(damage), s.now()))
		if err != nil {
			return err
		}
		if matched == 0 {
			return nil // the lease was lost; the new holder will dead-letter the remaining entries
		}
		s.reportDamage(damage)
		s.cfg.Logger.Warn("mongostore: malformed entry dead-lettered", "execution", l.ExecutionID, "field", m.Field, "reason", m.Reason)
	}
	return nil
}

// Requeue makes dead-lettered entries pending again, each at its original position in its execution: an event
// is delivered before events with higher sequence numbers. If a timer's path has been armed again, the newer
// timer is kept. Attempts restart at 1. Entries that are not dead letters are ignored, and malformed entries
// stay dead letters. The order of the arguments does not matter, but pass an execution's dead letters in one call: Requeue
// moves only the given ones, which overtake any that stay dead.
//
// Requeue takes one round trip per entry, and returns the number of entries moved. If the server's reply is
// lost, an entry is counted if it turns out to be pending again.
//
// Returns ErrInvalid, before writing anything, if an argument is not an entry or has no execution ID, or if
// ctx has an open transaction.
func (s *Store) Requeue(ctx context.Context, entries ...Entry) (int, error) {
	return applyToEachEntry(ctx, entries, func(ctx context.Context, key entryKey) (bool, error) {
		moved, err := s.requeueDeadLetter(ctx, key)
		if moved {
			s.wakeRelays(key.executionID, nil, s.now())
		}
		return moved, wrapDriverError("requeue an entry of", key.executionID, err)
	})
}

// applyToEachEntry validates all entries, then applies change to each until the first error. It returns the number of
// entries changed. It works in delivery order: if Requeue moved event 2 first, a relay could deliver event 2 before
// event 1 is pending again.
func applyToEachEntry(ctx context.Context, entries []Entry, change func(context.Context, entryKey) (bool, error)) (count int, err error) {
	keys, err := validateEntryKeys(entries)
	if err != nil {
		return 0, err
	}
	if ctx, err = rejectTransaction(ctx); err != nil {
		return 0, err
	}
	slices.SortStableFunc(keys, compareDeliveryOrder)
	for _, key := range keys {
		changed, err := change(ctx, key)
		if changed {
			count++
		}
		if err != nil {
			return count, err
		}
	}
	return count, nil
}

func compareDeliveryOrder(a, b entryKey) int {
	rank := [...]int{document.Spawns: 0, document.Outbox: 1, document.Timers: 2}
	return cmp.Or(cmp.Compare(rank[a.Kind], rank[b.Kind]), cmp.Compare(a.Seq, b.Seq), cmp.Compare(a.At, b.At))
}

func (s *Store) requeueDeadLetter(ctx context.Context, k entryKey) (moved bool, err error) {
	now, err := s.validatedNowSeconds()
	if err != nil {
		return false, err
	}
	dead, update := s.documentRules.Requeue(k.Key, now)
	matched, resent, err := s.updateAndResendOnce(ctx, append(document.ByID(k.executionID), dead...), update)
	if err == nil && resent && matched == 0 {
		return s.executionExists(ctx, s.latestReader, append(document.ByID(k.executionID), k.RequeuedCondition()))
	}
	return matched == 1, err
}

// DeadLetterOptions configures [Store.DeadLetters].
type DeadLetterOptions struct {
	// ExecutionID, if not empty, limits the listing to one execution.
	ExecutionID string
	// Limit is the maximum number of items on a page. The default is 100. It must not be negative.
	Limit int
	// Cursor is the Next of the previous page, or empty for the first page.
	Cursor string
}

// DeadLetterPage is one page of dead letters, sorted by execution ID and then by BuriedAt.
type DeadLetterPage struct {
	Items []DeadLetter
	// Next is the cursor of the next page, or empty on the last page.
	Next string
}

// DeadLetters returns one page of dead letters. A dead letter that exists for the whole listing appears on
// exactly one page. The cost of a page depends only on the executions whose dead letters it lists: all their
// dead letters are read, even those that belong on another page.
//
// Returns ErrInvalid if opts is invalid or the cursor did not come from DeadLetters.
func (s *Store) DeadLetters(ctx context.Context, opts DeadLetterOptions) (*DeadLetterPage, error) {
	return s.readDeadLetterPage(ctx, opts, nil)
}

// readDeadLetterPage implements DeadLetters. The parameter fields, if not nil, replaces the default projection.
func (s *Store) readDeadLetterPage(ctx context.Context, opts DeadLetterOptions, fields any) (*DeadLetterPage, error) {
	limit, err := validateAndDefaultLimit("DeadLetterOptions.Limit", opts.Limit)
	if err != nil {
		return nil, err
	}
	if err := validateOptionalText("DeadLetterOptions.ExecutionID", opts.ExecutionID); err != nil {
		return nil, err
	}
	after, err := decodeDeadLetterCursor(opts)
	if err != nil {
		return nil, err
	}
	page := &DeadLetterPage{}
	last := after
	for batch := min(limit+1, 100); ; {
		docs, err := s.findExecutionDocs(withoutSession(ctx), document.DeadLettersQuery(last.ID, last.Done, opts.ExecutionID, batch).WithFields(fields))
		if err != nil {
			return nil, wrapDriverError("list dead letters", "", err)
		}
		for _, doc := range docs {
			for _, l := range s.readDeadLetters(doc) {
				if l.cursor.ID == after.ID && !l.cursor.isAfter(after) {
					continue
				}
				if len(page.Items) == limit {
					page.Next = last.encode(opts)
					return page, nil
				}
				page.Items = append(page.Items, l.letter)
				last = l.cursor
			}
			last = deadLetterCursor{ID: rawbson.String(doc.Lookup("_id")), At: last.At, Key: last.Key, Done: true}
		}
		if len(docs) < batch {
			return page, nil
		}
	}
}

// deadLetterCursor identifies the last dead letter of a page by its execution, time and sort key.
type deadLetterCursor struct {
	ID   string  `json:"i"`
	Raw  []byte  `json:"r,omitempty"` // used instead of ID for an execution ID with invalid UTF-8, which a JSON string would corrupt
	At   float64 `json:"t"`
	Key  string  `json:"k"`
	Only string  `json:"o"` // the listing's DeadLetterOptions.ExecutionID
	Done bool    `json:"d"` // the page included the last dead letter of this execution
}

func (c deadLetterCursor) isAfter(other deadLetterCursor) bool {
	return cmp.Or(cmp.Compare(c.At, other.At), cmp.Compare(c.Key, other.Key)) > 0 && !other.Done
}

func (c deadLetterCursor) encode(opts DeadLetterOptions) string {
	c.Only = opts.ExecutionID
	if !utf8.ValidString(c.ID) {
		c.Raw = []byte(c.ID)
		c.ID = ""
	}
	text, _ := json.Marshal(c) // encoding this struct cannot fail
	return base64.RawURLEncoding.EncodeToString(text)
}

func decodeDeadLetterCursor(opts DeadLetterOptions) (c deadLetterCursor, err error) {
	if opts.Cursor == "" {
		return c, nil
	}
	raw, err := base64.RawURLEncoding.DecodeString(opts.Cursor)
	if err == nil {
		err = json.Unmarshal(raw, &c)
	}
	if len(c.Raw) > 0 {
		c.ID = string(c.Raw)
		c.Raw = nil
	}
	switch {
	case err != nil || c.ID == "":
		return c, invalidFieldError("DeadLetterOptions.Cursor", "must be a cursor returned by DeadLetters")
	case c.Only != opts.ExecutionID:
		return c, invalidFieldError("DeadLetterOptions.Cursor", "belongs to a listing with a different ExecutionID")
	}
	return c, nil // any execution ID is acceptable here, because it only says where the next page starts
}

type deadLetterWithCursor struct {
	letter DeadLetter
	cursor deadLetterCursor
}

// readDeadLetters returns the dead letters of a document, oldest first.
func (s *Store) readDeadLetters(doc bson.Raw) []deadLetterWithCursor {
	r := document.ReadFound(doc)
	var out []deadLetterWithCursor
	duplicates := map[string]int{}
	for _, raw := range r.Documents("dead") {
		l := s.readDeadLetter(r.ID, raw)
		at, _ := document.ReadSeconds(raw.Lookup("at"))
		key := strings.ToValidUTF8(l.Entry.EntryID(), "\uFFFD") + hashDeadLetter(raw) // the key goes into a JSON cursor, so it must be valid UTF-8
		out = append(out, deadLetterWithCursor{l, deadLetterCursor{ID: r.ID, At: at, Key: fmt.Sprintf("%s%06d", key, duplicates[key])}})
		duplicates[key]++
	}
	s.reportDamage(errorIfDocumentDamaged(r))
	slices.SortStableFunc(out, func(a, b deadLetterWithCursor) int {
		return cmp.Or(cmp.Compare(a.cursor.At, b.cursor.At), cmp.Compare(a.cursor.Key, b.cursor.Key))
	})
	return out
}

// hashDeadLetter returns a short hash that distinguishes dead letters with the same entry ID and time.
func hashDeadLetter(raw bson.Raw) string {
	sum := sha256.Sum256(raw)
	return "#" + base64.RawURLEncoding.EncodeToString(sum[:6])
}

// readDeadLetter decodes one dead letter, leaving malformed fields at their zero values.
func (s *Store) readDeadLetter(id string, raw bson.Raw) DeadLetter {
	var l DeadLetter
	l.Cause, _ = rawbson.OptionalString(raw.Lookup("cause"))
	attempts, _ := rawbson.WholeNumber(raw.Lookup("attempts"))
	l.Attempts = int(attempts)
	if at, ok := document.ReadSeconds(raw.Lookup("at")); ok {
		l.BuriedAt = document.Time(at)
	}
	entry, _ := raw.Lookup("entry").DocumentOK()
	if entry == nil {
		entry, _ = raw.Lookup("value").DocumentOK()
		if entry == nil {
			entry = rawbson.Empty
		}
	}
	r := document.Read(id, raw)
	switch kind, _ := rawbson.OptionalString(raw.Lookup("kind")); kind {
	case document.Spawns.Name():
		e := readSpawnEntry(r, entry)
		e.ParentID = id // a malformed entry may name the wrong parent
		l.Entry = e
	case document.Timers.Name():
		t := Timer{ExecutionID: id, metadataJSON: document.ReadCarried(raw)}
		path, _ := rawbson.OptionalString(raw.Lookup("path"))
		t.Path = strings.ToValidUTF8(path, "\uFFFD") // an invalid path would make Requeue reject all its arguments
		if at, ok := document.ReadSeconds(raw.Lookup("fire_at")); ok {
			t.FireAt = document.Time(at)
		}
		l.Entry = t
	default:
		l.Entry = s.readOutboxEntry(r, entry)
	}
	return l
}

// Discard permanently removes dead letters, given their DeadLetter.Entry, so that Purge can delete their
// execution. An entry that is not a dead letter is ignored and stays pending. Malformed entries can be
// discarded too; those with the same execution, kind and EntryID are removed together.
//
// Discard takes one round trip per entry, and returns how many of the entries were dead letters. If the
// server's reply for an entry is lost, that entry is counted.
//
// Returns ErrInvalid, before writing anything, if an argument is not an entry or has no execution ID, or if
// ctx has an open transaction.
func (s *Store) Discard(ctx context.Context, entries ...Entry) (int, error) {
	return applyToEachEntry(ctx, entries, func(ctx context.Context, key entryKey) (bool, error) {
		removed, err := s.discardDeadLetter(ctx, key)
		return removed, wrapDriverError("discard a dead letter of", key.executionID, err)
	})
}

func (s *Store) discardDeadLetter(ctx context.Context, key entryKey) (removed bool, err error) {
	dead, update := document.Discard(key.Key)
	matched, resent, err := s.updateAndResendOnce(ctx, append(document.ByID(key.executionID), dead), update)
	return err == nil && (resent || matched == 1), err
}
