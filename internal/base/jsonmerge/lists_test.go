package jsonmerge

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// ledgerEntry is a list item. Stored items also have an unknown member h, their original position.
type ledgerEntry[S ~string] struct {
	ID     int `json:"id,omitempty"`
	N      int `json:"n"`
	Card   S   `json:"card"`
	origin int // position in the stored list, from 1; 0 for an item that the test added
}

type ledger[S ~string] struct {
	Entries []ledgerEntry[S] `json:"entries"`
}

func TestItemsKeepTheirOwnUnknownMembers(t *testing.T) {
	t.Parallel()
	t.Run("Deterministic", checkRandomLists[encrypted])
	t.Run("Randomised", checkRandomLists[nonceEncrypted])
}

// checkRandomLists makes one random change to lists whose cards are stored as plaintext. No item may receive
// the unknown member of another item, and distinguishable items must keep their own.
func checkRandomLists[S ~string](t *testing.T) {
	t.Parallel()
	g := newJSONGenerator(t)
	for range 500 {
		withIDs := g.IntN(2)
		var items []string
		for i := range 1 + g.IntN(6) {
			items = append(items, fmt.Sprintf(`{"id":%d,"n":%d,"card":"4111-%d","h":%d}`, withIDs*(i+1), g.IntN(3), g.IntN(2), i+1))
		}
		text := `{"entries":[` + strings.Join(items, ",") + `]}`
		var before, after []ledgerEntry[S]
		var edits bool
		merged := mergeChange(t, text, func(v *ledger[S]) {
			for i := range v.Entries {
				v.Entries[i].origin = i + 1
			}
			before = slices.Clone(v.Entries)
			v.Entries, edits = changeList(g, v.Entries)
			after = v.Entries
		})
		require.NotContains(t, merged, "4111-")

		var got struct{ Entries []struct{ H int } }
		require.NoError(t, json.Unmarshal([]byte(merged), &got))
		for i, e := range after {
			h, twins := got.Entries[i].H, countEqual(before, e)
			if e.origin != 0 && (withIDs == 1 || !edits && twins == 1) || h != 0 && (!edits || twins == 0) {
				require.Equal(t, e.origin, h, "item %d of %s from %s", i, merged, text)
			} else if h != 0 { // an edit can make an item indistinguishable from another
				require.Equal(t, 1, countEqual(before[h-1:h], e), "item %d of %s from %s", i, merged, text)
			}
		}
	}
}

func countEqual[S ~string](list []ledgerEntry[S], e ledgerEntry[S]) (n int) {
	for _, other := range list {
		if other.ID == e.ID && other.N == e.N && other.Card == e.Card {
			n++
		}
	}
	return n
}

// changeList makes a random change to list and reports whether it edited or replaced an item.
func changeList[S ~string](g *jsonGenerator, list []ledgerEntry[S]) (_ []ledgerEntry[S], edits bool) {
	at := g.IntN(len(list))
	switch g.IntN(7) {
	case 0:
		return slices.Insert(list, g.IntN(len(list)+1), ledgerEntry[S]{Card: "new"}), false
	case 1:
		return slices.Delete(list, at, at+1), false
	case 2:
		slices.SortStableFunc(list, func(a, b ledgerEntry[S]) int { return a.N - b.N })
	case 3:
		list[at].N += 10
		return list, true
	case 4:
		list[at] = ledgerEntry[S]{N: list[at].N, Card: "other"}
		return list, true
	case 5:
		for i := range list {
			list[i].N++
		}
		return list, true
	}
	return list, false
}
