package jsonmerge

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// older is the type of the program that commits. The texts that it loads have members that
// it lacks, at every level: their names begin with h.
type older struct {
	ID      string         `json:"id"`
	Version int            `json:"version"`
	Weight  float64        `json:"weight"`
	Note    string         `json:"note,omitempty"`
	Inner   inner          `json:"inner"`
	To      *inner         `json:"to,omitempty"`
	Bag     map[string]any `json:"bag,omitempty"`
	Steps   []inner        `json:"steps,omitempty"`
}

type inner struct {
	City string  `json:"city,omitempty"`
	Far  float64 `json:"far"`
	Deep deepest `json:"deep,omitzero"`
}

type deepest struct {
	N int `json:"n"`
}

// TestWhatIsNotChangedStays respells random texts, loads them into the older type, changes
// some of it, and commits one to three times without loading.
func TestWhatIsNotChangedStays(t *testing.T) {
	t.Parallel()
	g := newWriter(t)
	for range 3_000 {
		text := g.order()
		var v older
		require.NoError(t, json.Unmarshal([]byte(text), &v), text)
		for range 1 + g.IntN(3) {
			changed := g.change(&v)
			v.Version++
			data, err := json.Marshal(v)
			require.NoError(t, err)
			merged := string(Merge([]byte(text), data, typeOf[older](false)))
			require.Equal(t, merged, string(Merge([]byte(text), data, typeOf[older](false))), "the same again")
			requireKept(t, text, merged, changed)
			requireNoItemHasAnothers(t, text, merged, data)
			loaded, ok := typeOf[older](false).again([]byte(merged))
			require.True(t, ok, merged)
			want, _ := typeOf[older](false).again(data)
			require.Equal(t, string(want), string(loaded), "from %s to %s", text, merged)
			text = merged
		}
	}
}

// requireKept: members that were not changed are the same, byte by byte; of changed objects
// the hidden ones.
func requireKept(t *testing.T, text, merged string, changed map[string]bool) {
	t.Helper()
	was, is := parse([]byte(text), nil), parse([]byte(merged), nil)
	for _, m := range was.members {
		name := strings.ToLower(string(m.name))
		now := is.find(m.name)
		switch {
		case name == "version" || changed[name] && !isObject(m.value):
		case !changed[name]:
			require.NotNil(t, now, "%s is gone from %s to %s", name, text, merged)
			require.Equal(t, string(m.value), string(now.value), "%s from %s to %s", name, text, merged)
		case now != nil && isObject(now.value):
			requireHiddenKept(t, string(m.value), string(now.value))
		}
	}
}

// requireNoItemHasAnothers: these items have no identifier, so one that has more than the program
// wrote is an item that was loaded, with the same members.
func requireNoItemHasAnothers(t *testing.T, text, merged string, data []byte) {
	t.Helper()
	steps := func(text []byte) []*node { return newTree(text).findFolded([]byte("steps")).kids() }
	withoutZeros := func(item *node) string { return strings.Join(facts(item), " ") }
	written := steps(data)
	for i, item := range steps([]byte(merged)) {
		if !item.equals(written[i]) {
			same := func(loaded *node) bool { return withoutZeros(loaded) == withoutZeros(item) }
			require.True(t, slices.ContainsFunc(steps([]byte(text)), same), "%s in %s from %s", item.value, merged, text)
		}
	}
}

func requireHiddenKept(t *testing.T, text, merged string) {
	t.Helper()
	is := parse([]byte(merged), nil)
	for _, m := range parse([]byte(text), nil).members {
		now := is.find(m.name)
		switch {
		case m.name[0] == 'h':
			require.NotNil(t, now, "%s is gone from %s to %s", m.name, text, merged)
			require.Equal(t, string(m.value), string(now.value))
		case isObject(m.value) && now != nil:
			requireHiddenKept(t, string(m.value), string(now.value))
		case strings.EqualFold(string(m.name), "deep"):
			requireHiddenKept(t, string(m.value), "{}")
		}
	}
}

// writer writes texts as other programs might.
type writer struct{ *rand.Rand }

func newWriter(t *testing.T) *writer {
	t.Helper()
	seed, err := strconv.ParseUint(os.Getenv("MONGOSTORE_TEST_SEED"), 10, 64)
	if err != nil {
		seed = rand.Uint64()
	}
	t.Logf("MONGOSTORE_TEST_SEED=%d", seed)
	return &writer{rand.New(rand.NewPCG(seed, 0))}
}

func (g *writer) order() string {
	return g.object(true, "id", `"a"`, "version", "3", "weight", g.number(), "note", g.text(), "inner", g.inner(), "to", g.inner(),
		"bag", g.object(false, "a", g.number(), "b", g.text(), "c", `{"n":616581622363398142}`, "A", "1.0"),
		"steps", g.list(g.inner), "hidden", g.inner(), "hlist", g.list(g.number))
}

func (g *writer) inner() string {
	return g.object(true, "city", g.text(), "far", g.number(), "deep", g.object(true, "n", strconv.Itoa(g.IntN(3)), "hn", g.number()), "hi", g.text())
}

// object leaves members out, in any order, and spells names in any letters where the type
// reads them so.
func (g *writer) object(anyCase bool, pairs ...string) string {
	var members []string
	for _, i := range g.Perm(len(pairs) / 2) {
		name := pairs[2*i]
		switch g.IntN(12) {
		case 0, 1, 2:
			if name != "id" && name != "version" {
				continue
			}
		case 3:
			name = fmt.Sprintf(`\u%04x%s`, name[0], name[1:])
		case 4:
			if anyCase && name[0] != 'h' {
				name = strings.ToUpper(name)
			}
		}
		members = append(members, g.space()+`"`+name+`"`+g.space()+":"+g.space()+pairs[2*i+1]+g.space())
	}
	return "{" + strings.Join(members, ",") + "}"
}

func (g *writer) list(item func() string) string {
	items := make([]string, g.IntN(4))
	for i := range items {
		items[i] = g.space() + item()
	}
	return "[" + strings.Join(items, ",") + "]"
}

func (g *writer) space() string { return g.one("", "", "", "", " ") }

func (g *writer) number() string {
	return g.one("0", "1", "1.0", "1e0", "-0", "616581622363398142", "0.10", "2")
}

func (g *writer) text() string {
	return g.one(`""`, `"a"`, `"\u0061"`, `"stra\u00dfe"`, `"<\/>\\"`, `"ß"`)
}

func (g *writer) one(of ...string) string { return of[g.IntN(len(of))] }

// change edits some members and tells which.
func (g *writer) change(v *older) map[string]bool {
	all := []struct {
		name   string
		change func()
	}{
		{"weight", func() { v.Weight += 0.5 }},
		{"note", func() { v.Note += "x" }},
		{"note", func() { v.Note = "" }},
		{"inner", func() { v.Inner.City += "x" }},
		{"inner", func() { v.Inner.Deep.N++ }},
		{"inner", func() { v.Inner.Deep.N = 0 }},
		{"to", func() { v.To = nil }},
		{"to", func() { v.To = &inner{City: "new"} }},
		{"bag", func() { delete(v.Bag, "a") }},
		{"bag", func() { v.Bag = map[string]any{"new": 1} }},
		{"steps", func() { v.Steps = append(v.Steps, inner{City: "new"}) }},
		{"steps", func() { v.Steps = v.Steps[:len(v.Steps)/2] }},
		{"steps", func() { v.Steps = slices.Insert(v.Steps, 0, inner{City: "new"}) }},
		{"steps", func() { v.Steps = append(v.Steps, v.Steps...) }},
		{"steps", func() { v.Steps = v.Steps[min(1, len(v.Steps)):] }},
		{"steps", func() { slices.SortStableFunc(v.Steps, func(a, b inner) int { return cmp.Compare(a.Far, b.Far) }) }},
		{"steps", func() {
			if len(v.Steps) > 0 {
				v.Steps[g.IntN(len(v.Steps))] = inner{City: "other"}
			}
		}},
		{"steps", func() {
			for i := range v.Steps {
				v.Steps[i].Far++
			}
		}},
	}
	changed := map[string]bool{}
	for range g.IntN(4) {
		one := all[g.IntN(len(all))]
		one.change()
		changed[one.name] = true
	}
	return changed
}
