package mongostore

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
)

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
