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

// olderOrder is the order type of an older release. The generated JSON has members that olderOrder does not
// know at every level, and their names begin with h.
type olderOrder struct {
	ID      string         `json:"id"`
	Version int            `json:"version"`
	Weight  float64        `json:"weight"`
	Note    string         `json:"note,omitempty"`
	Inner   nestedObject   `json:"inner"`
	To      *nestedObject  `json:"to,omitempty"`
	Bag     map[string]any `json:"bag,omitempty"`
	Steps   []nestedObject `json:"steps,omitempty"`
}

type nestedObject struct {
	City string     `json:"city,omitempty"`
	Far  float64    `json:"far"`
	Deep leafObject `json:"deep,omitzero"`
}

type leafObject struct {
	N int `json:"n"`
}

// TestUnchangedMembersArePreserved decodes randomly spelled texts into olderOrder, then changes and merges
// the value one to three times without reloading it.
func TestUnchangedMembersArePreserved(t *testing.T) {
	t.Parallel()
	g := newJSONGenerator(t)
	for range 3_000 {
		text := g.order()
		var v olderOrder
		require.NoError(t, json.Unmarshal([]byte(text), &v), text)
		for range 1 + g.IntN(3) {
			changed := g.change(&v)
			v.Version++
			data, err := json.Marshal(v)
			require.NoError(t, err)
			merged := string(Merge([]byte(text), data, typeOf[olderOrder](false)))
			require.Equal(t, merged, string(Merge([]byte(text), data, typeOf[olderOrder](false))), "Merge must be deterministic")
			requirePreserved(t, text, merged, changed)
			requireNoMisattachedMembers(t, text, merged, data)
			loaded, ok := typeOf[olderOrder](false).reencode([]byte(merged))
			require.True(t, ok, merged)
			want, _ := typeOf[olderOrder](false).reencode(data)
			require.Equal(t, string(want), string(loaded), "from %s to %s", text, merged)
			text = merged
		}
	}
}

// requirePreserved checks that unchanged members are identical byte for byte, and that changed objects keep
// their unknown members.
func requirePreserved(t *testing.T, text, merged string, changed map[string]bool) {
	t.Helper()
	before, after := parseObject([]byte(text), nil), parseObject([]byte(merged), nil)
	for _, m := range before.members {
		name := strings.ToLower(string(m.name))
		now := after.findMember(m.name)
		switch {
		case name == "version" || changed[name] && !isObject(m.value):
		case !changed[name]:
			require.NotNil(t, now, "member %s of %s is missing in %s", name, text, merged)
			require.Equal(t, string(m.value), string(now.value), "%s from %s to %s", name, text, merged)
		case now != nil && isObject(now.value):
			requireUnknownMembersKept(t, string(m.value), string(now.value))
		}
	}
}

// requireNoMisattachedMembers checks that each merged item that differs from the program's output equals a
// stored item. The items have no identifier, so they can only be matched by value.
func requireNoMisattachedMembers(t *testing.T, text, merged string, data []byte) {
	t.Helper()
	steps := func(text []byte) []*node { return newTree(text).findMemberIgnoringCase([]byte("steps")).elements() }
	withoutZeros := func(item *node) string { return strings.Join(sortedScalarsWithPaths(item), " ") }
	written := steps(data)
	for i, item := range steps([]byte(merged)) {
		if !item.equals(written[i]) {
			same := func(loaded *node) bool { return withoutZeros(loaded) == withoutZeros(item) }
			require.True(t, slices.ContainsFunc(steps([]byte(text)), same), "%s in %s from %s", item.value, merged, text)
		}
	}
}

func requireUnknownMembersKept(t *testing.T, text, merged string) {
	t.Helper()
	after := parseObject([]byte(merged), nil)
	for _, m := range parseObject([]byte(text), nil).members {
		now := after.findMember(m.name)
		switch {
		case m.name[0] == 'h':
			require.NotNil(t, now, "member %s of %s is missing in %s", m.name, text, merged)
			require.Equal(t, string(m.value), string(now.value))
		case isObject(m.value) && now != nil:
			requireUnknownMembersKept(t, string(m.value), string(now.value))
		case strings.EqualFold(string(m.name), "deep"):
			requireUnknownMembersKept(t, string(m.value), "{}")
		}
	}
}

// jsonGenerator generates random JSON in the spellings that other programs might use.
type jsonGenerator struct{ *rand.Rand }

func newJSONGenerator(t *testing.T) *jsonGenerator {
	t.Helper()
	seed, err := strconv.ParseUint(os.Getenv("MONGOSTORE_TEST_SEED"), 10, 64)
	if err != nil {
		seed = rand.Uint64()
	}
	t.Logf("MONGOSTORE_TEST_SEED=%d", seed)
	return &jsonGenerator{rand.New(rand.NewPCG(seed, 0))}
}

func (g *jsonGenerator) order() string {
	return g.object(true, "id", `"a"`, "version", "3", "weight", g.number(), "note", g.text(), "inner", g.inner(), "to", g.inner(),
		"bag", g.object(false, "a", g.number(), "b", g.text(), "c", `{"n":616581622363398142}`, "A", "1.0"),
		"steps", g.list(g.inner), "hidden", g.inner(), "hlist", g.list(g.number))
}

func (g *jsonGenerator) inner() string {
	return g.object(true, "city", g.text(), "far", g.number(), "deep", g.object(true, "n", strconv.Itoa(g.IntN(3)), "hn", g.number()), "hi", g.text())
}

// object builds an object from name and value pairs, randomly omitting, reordering and escaping members. If
// anyCase is true, it also changes the case of known names.
func (g *jsonGenerator) object(anyCase bool, pairs ...string) string {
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

func (g *jsonGenerator) list(item func() string) string {
	items := make([]string, g.IntN(4))
	for i := range items {
		items[i] = g.space() + item()
	}
	return "[" + strings.Join(items, ",") + "]"
}

func (g *jsonGenerator) space() string { return g.pick("", "", "", "", " ") }

func (g *jsonGenerator) number() string {
	return g.pick("0", "1", "1.0", "1e0", "-0", "616581622363398142", "0.10", "2")
}

func (g *jsonGenerator) text() string {
	return g.pick(`""`, `"a"`, `"\u0061"`, `"stra\u00dfe"`, `"<\/>\\"`, `"ß"`)
}

func (g *jsonGenerator) pick(choices ...string) string { return choices[g.IntN(len(choices))] }

// change edits random fields of v and returns their JSON names.
func (g *jsonGenerator) change(v *olderOrder) map[string]bool {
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
		{"to", func() { v.To = &nestedObject{City: "new"} }},
		{"bag", func() { delete(v.Bag, "a") }},
		{"bag", func() { v.Bag = map[string]any{"new": 1} }},
		{"steps", func() { v.Steps = append(v.Steps, nestedObject{City: "new"}) }},
		{"steps", func() { v.Steps = v.Steps[:len(v.Steps)/2] }},
		{"steps", func() { v.Steps = slices.Insert(v.Steps, 0, nestedObject{City: "new"}) }},
		{"steps", func() { v.Steps = append(v.Steps, v.Steps...) }},
		{"steps", func() { v.Steps = v.Steps[min(1, len(v.Steps)):] }},
		{"steps", func() {
			slices.SortStableFunc(v.Steps, func(a, b nestedObject) int { return cmp.Compare(a.Far, b.Far) })
		}},
		{"steps", func() {
			if len(v.Steps) > 0 {
				v.Steps[g.IntN(len(v.Steps))] = nestedObject{City: "other"}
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
		edit := all[g.IntN(len(all))]
		edit.change()
		changed[edit.name] = true
	}
	return changed
}
