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

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/texts"
)

// Dead letters are entries that were given up. They stay in the document of their execution, with
// the reason, until they are requeued or discarded, or the execution is deleted.

// DeadLetter is an entry that was given up, with the reason.
type DeadLetter struct {
	// Entry is what Requeue and Discard take. Of one that cannot be read it names the execution,
	// and what else could be read; Requeue leaves it where it is.
	Entry Entry
	// Cause is the last error as text, or what is wrong with the entry.
	Cause string
	// Attempts is how often it was tried.
	Attempts int
	// BuriedAt is when, by the clock of the store that buried it.
	BuriedAt time.Time
}

// Bury gives an entry up, with the reason: it goes to the dead letters of its
// execution and holds back nothing: what comes after it is due at once. A lease on the
// execution stays. One that is gone is no error. With a Token the lease must be held.
// cause may be nil.
//
// Bury does not stop a relay that has claimed the entry already. A commit that acks the entry
// removes its dead letter, so that Requeue cannot repeat the effect. So does the handler's
// success, unless the entry was buried with its Token or with the handler's ctx.
//
// Returns ErrLeaseLost, and nothing is changed, if the entry has a Token that does not
// hold the lease.
// Returns ErrInvalid if e is no entry or names no execution, or ctx has an open
// transaction.
func (s *Store) Bury(ctx context.Context, e Entry, cause error) error {
	key, err := keyOf(e)
	if err != nil {
		return inField("entry", err)
	}
	ctx, err = refuseTransaction(ctx)
	if err != nil {
		return err
	}
	turn := s.turnOn(ctx, key.execution)
	turn.forget()
	if err = s.bury(ctx, key, cause, key.Leased || turn != nil); err == nil {
		turn.resolve(key.Key)
	}
	if key.token == "" { // else whoever holds the lease goes on
		s.wakeRelays(key.execution, nil, s.now())
	}
	return err
}

func (s *Store) bury(ctx context.Context, key entryKey, cause error, byHolder bool) error {
	now, err := s.soundNow()
	if err != nil {
		return err
	}
	burial := func(cause string) (int64, error) {
		return s.updateTwice(ctx, key.holder(), s.rules.Bury(key.Key, document.Burial{Cause: cause, Attempts: key.attempt, ByHolder: byHolder}, now))
	}
	matched, err := burial(texts.OfError(cause))
	if isFull(err) {
		matched, err = burial("") // a full document has no room for the reason
	}
	if err == nil && matched == 0 && key.token != "" {
		err = &LeaseLostError{IDs: []string{key.execution}}
	}
	return wrapErr("bury an entry of", key.execution, err)
}

// buryMisfits gives up what no entry can be read from, as it stands there, one at a time: together
// they may be larger than a command can be.
func (s *Store) buryMisfits(ctx context.Context, l *Lease, misfits []document.Misfit) error {
	for _, m := range misfits {
		damage := damaged(l.ExecutionID, &m.Damage, nil)
		matched, err := s.updateTwice(ctx, document.HeldBy(l.ExecutionID, l.Token), document.BuryMisfit(m, texts.OfError(damage), s.now()))
		if err != nil {
			return err
		}
		if matched == 0 {
			return nil // somebody else holds it by now, and will see the same
		}
		s.reportDamage(damage)
		s.cfg.Logger.Warn("mongostore: an entry that cannot be read is buried", "execution", l.ExecutionID, "field", m.Field, "reason", m.Reason)
	}
	return nil
}

// Requeue gives dead entries another chance, each at its place in the order of its
// execution: an event with a lower number is delivered before those after it. A timer
// whose path is armed again stays armed as it is. Attempts count from 1 again. What is
// not dead is no error, and what cannot be read stays. It returns how many entries it
// moved; one whose reply was lost counts if it is back. One round trip for each entry.
// Returns ErrInvalid if something is no entry or names no execution, before anything
// is written, or ctx has an open transaction.
func (s *Store) Requeue(ctx context.Context, entries ...Entry) (int, error) {
	return countEach(ctx, entries, func(ctx context.Context, key entryKey) (bool, error) {
		moved, err := s.requeue(ctx, key)
		if moved {
			s.wakeRelays(key.execution, nil, s.now())
		}
		return moved, wrapErr("requeue an entry of", key.execution, err)
	})
}

// countEach validates all entries, then calls change for each until one fails, and counts those
// that it changed.
func countEach(ctx context.Context, entries []Entry, change func(context.Context, entryKey) (bool, error)) (count int, err error) {
	keys, err := validKeys(entries)
	if err != nil {
		return 0, err
	}
	if ctx, err = refuseTransaction(ctx); err != nil {
		return 0, err
	}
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

func (s *Store) requeue(ctx context.Context, k entryKey) (moved bool, err error) {
	now, err := s.soundNow()
	if err != nil {
		return false, err
	}
	dead, update := s.rules.Requeue(k.Key, now)
	for lost := false; ; lost = true {
		bounded, cancel := s.bounded(ctx)
		res, err := s.executions.UpdateOne(bounded, append(document.ByID(k.execution), dead...), update)
		cancel()
		switch {
		case err == nil && lost && res.MatchedCount == 0:
			return s.isThere(ctx, append(document.ByID(k.execution), k.IsBack()))
		case err == nil:
			return res.MatchedCount == 1, nil
		case !mayHaveLanded(err) || lost || ctx.Err() != nil:
			return false, err
		}
	}
}

// DeadLetterOptions say which dead letters to list.
type DeadLetterOptions struct {
	// ExecutionID lists those of one execution; empty: of all.
	ExecutionID string
	// Limit is the most items on a page. 0 is 100; negative is refused.
	Limit int
	// Cursor is the Next of the page before; empty: the first page.
	Cursor string
}

// DeadLetterPage is one page of dead letters, in the order of execution ids and
// within one execution of burial.
type DeadLetterPage struct {
	Items []DeadLetter
	// Next is the cursor of the next page; empty: this is the last.
	Next string
}

// DeadLetters gives one page of what was given up. Every letter that is there
// throughout appears exactly once over the pages. Costs what it returns, and the dead
// letters of the executions on the page.
// Returns ErrInvalid if opts make no sense or the cursor is not from here.
func (s *Store) DeadLetters(ctx context.Context, opts DeadLetterOptions) (*DeadLetterPage, error) {
	limit, err := validLimit("DeadLetterOptions.Limit", opts.Limit)
	if err != nil {
		return nil, err
	}
	if err := optionalText("DeadLetterOptions.ExecutionID", opts.ExecutionID); err != nil {
		return nil, err
	}
	after, err := decodeDeadCursor(opts)
	if err != nil {
		return nil, err
	}
	page := &DeadLetterPage{}
	last := after
	for batch := min(limit+1, 100); ; {
		docs, err := s.find(outside(ctx), document.Dead(last.ID, last.Done, opts.ExecutionID, batch))
		if err != nil {
			return nil, wrapErr("read dead letters", "", err)
		}
		for _, doc := range docs {
			for _, l := range s.lettersOf(doc) {
				if l.cursor.ID == after.ID && !l.cursor.beyond(after) {
					continue
				}
				if len(page.Items) == limit {
					page.Next = last.encode(opts)
					return page, nil
				}
				page.Items, last = append(page.Items, l.letter), l.cursor
			}
			id, _ := doc.Lookup("_id").StringValueOK()
			last = deadCursor{ID: id, At: last.At, Key: last.Key, Done: true}
		}
		if len(docs) < batch {
			return page, nil
		}
	}
}

// deadCursor is the last letter of a page: its execution, and its place in there.
type deadCursor struct {
	ID   string  `json:"i"`
	Raw  []byte  `json:"r,omitempty"` // in place of ID, where it is not UTF-8: JSON would change it
	At   float64 `json:"t"`
	Key  string  `json:"k"`
	Only string  `json:"o"` // the filter
	Done bool    `json:"d"` // nothing more in this execution
}

func (c deadCursor) beyond(other deadCursor) bool {
	return cmp.Or(cmp.Compare(c.At, other.At), cmp.Compare(c.Key, other.Key)) > 0 && !other.Done
}

func (c deadCursor) encode(opts DeadLetterOptions) string {
	c.Only = opts.ExecutionID
	if !utf8.ValidString(c.ID) {
		c.ID, c.Raw = "", []byte(c.ID)
	}
	text, _ := json.Marshal(c) // always encodes
	return base64.RawURLEncoding.EncodeToString(text)
}

func decodeDeadCursor(opts DeadLetterOptions) (c deadCursor, err error) {
	if opts.Cursor == "" {
		return c, nil
	}
	raw, err := base64.RawURLEncoding.DecodeString(opts.Cursor)
	if err == nil {
		err = json.Unmarshal(raw, &c)
	}
	if len(c.Raw) > 0 {
		c.ID, c.Raw = string(c.Raw), nil
	}
	switch {
	case err != nil || c.ID == "":
		return c, invalid("DeadLetterOptions.Cursor", "is not a cursor that DeadLetters gave")
	case c.Only != opts.ExecutionID:
		return c, invalid("DeadLetterOptions.Cursor", "belongs to another execution")
	}
	return c, nil // whatever text the ID is, it is only compared
}

type placedLetter struct {
	letter DeadLetter
	cursor deadCursor
}

// lettersOf reads the dead letters of a document in the order of burial.
func (s *Store) lettersOf(doc bson.Raw) []placedLetter {
	r := document.ReadFound(doc)
	var out []placedLetter
	same := map[string]int{}
	for _, raw := range r.Documents("dead") {
		l := s.letter(r.ID, raw)
		at, _ := document.ReadSeconds(raw.Lookup("at"))
		key := strings.ToValidUTF8(l.Entry.EntryID(), "\uFFFD") + contentKey(raw) // JSON must not change it
		out = append(out, placedLetter{l, deadCursor{ID: r.ID, At: at, Key: fmt.Sprintf("%s%06d", key, same[key])}})
		same[key]++
	}
	s.reportDamage(damageOf(r))
	slices.SortStableFunc(out, func(a, b placedLetter) int {
		return cmp.Or(cmp.Compare(a.cursor.At, b.cursor.At), cmp.Compare(a.cursor.Key, b.cursor.Key))
	})
	return out
}

// contentKey tells letters apart that have the same entry and time.
func contentKey(raw bson.Raw) string {
	sum := sha256.Sum256(raw)
	return "#" + base64.RawURLEncoding.EncodeToString(sum[:6])
}

// letter reads one dead letter as far as it can be read.
func (s *Store) letter(id string, raw bson.Raw) DeadLetter {
	var l DeadLetter
	l.Cause, _ = rawbson.Text(raw.Lookup("cause"))
	attempts, _ := rawbson.WholeNumber(raw.Lookup("attempts"))
	l.Attempts = int(attempts)
	if at, ok := document.ReadSeconds(raw.Lookup("at")); ok {
		l.BuriedAt = document.Time(at)
	}
	entry, _ := raw.Lookup("entry").DocumentOK()
	if entry == nil {
		if entry, _ = raw.Lookup("value").DocumentOK(); entry == nil {
			entry = rawbson.Empty
		}
	}
	r := document.Read(id, raw)
	switch kind, _ := rawbson.Text(raw.Lookup("kind")); kind {
	case document.Spawns.Name():
		e := readSpawnEntry(r, entry)
		e.ParentID = id // whatever stands in one that cannot be read
		l.Entry = e
	case document.Timers.Name():
		t := Timer{ExecutionID: id, carried: document.Carried(raw)}
		path, _ := rawbson.Text(raw.Lookup("path"))
		t.Path = strings.ToValidUTF8(path, "\uFFFD") // else Requeue refuses it, and all that it is given with it
		if at, ok := document.ReadSeconds(raw.Lookup("fire_at")); ok {
			t.FireAt = document.Time(at)
		}
		l.Entry = t
	default:
		l.Entry = s.readOutboxEntry(r, entry)
	}
	return l
}

// Discard removes dead letters for good, given their DeadLetter.Entry, so that Purge can
// delete their execution. An entry that is not dead is no error, and stays pending. Malformed
// entries can be discarded too; those of one execution and kind that have the same EntryID go
// together. Discard returns how many of the entries were dead; one whose reply was lost counts.
// One round trip for each entry.
// Returns ErrInvalid if something is no entry or names no execution, before anything
// is written, or ctx has an open transaction.
func (s *Store) Discard(ctx context.Context, entries ...Entry) (int, error) {
	return countEach(ctx, entries, func(ctx context.Context, key entryKey) (bool, error) {
		removed, err := s.discard(ctx, key)
		return removed, wrapErr("discard a dead letter of", key.execution, err)
	})
}

func (s *Store) discard(ctx context.Context, key entryKey) (removed bool, err error) {
	dead, update := document.Discard(key.Key)
	for repeated := false; ; repeated = true {
		bounded, cancel := s.bounded(ctx)
		res, err := s.executions.UpdateOne(bounded, append(document.ByID(key.execution), dead), update)
		cancel()
		if err == nil {
			return repeated || res.MatchedCount == 1, nil
		}
		if repeated || !mayHaveLanded(err) || ctx.Err() != nil {
			return false, err
		}
	}
}
