package jsonmerge

import (
	"bytes"
	"reflect"
	"slices"
	"strings"
)

// Stored fragments are restored to a list item only if the item matches a stored item unambiguously.
// Attaching them to the wrong item would be worse than losing them.

const noMatch = -1

// diffList collects the candidates within the items of t. It returns false if the list is unchanged but the
// type drops or adds items, so that the list can only be kept or replaced as a whole.
func (m *merger) diffList(t, b, n *node) bool {
	if t.equals(b) || m.differsOnlyRandomly(t, b, n) {
		return true
	}
	stored, inOrder := m.findOrigins(t.elements(), b.elements())
	if !inOrder {
		// Keep the whole list only if the type writes no new values: the list could hold their plaintext.
		if b.equals(n) && (len(stored) != len(t.elements()) || slices.Contains(stored, nil)) && !hasExtra(sortedLeaves(b), sortedLeaves(t)) {
			return false
		}
		t.markRewritten()
	}
	baseKeys, newKeys := m.equalityKeys(b, n)
	matches := matchEqual(baseKeys, newKeys, stored)
	dropAmbiguousMoves(matches, baseKeys, newKeys, n.elements())
	for j, i := range matchUnique(identifiers(b.elements()), identifiers(n.elements())) {
		if matches[j] == noMatch {
			matches[j] = i
		}
	}
	for j, i := range matches {
		if i != noMatch && stored[i] != nil {
			m.diffValue(stored[i], b.elements()[i], n.elements()[j])
		}
	}
	return true
}

// differsOnlyRandomly reports whether t differs from b only in randomised values, so nothing needs keeping.
func (m *merger) differsOnlyRandomly(t, b, n *node) bool {
	return !b.equals(n) && m.stored.isRandomised() && equalWhereStable(b, b.counterpartIn(m.stored.secondEncoding), t)
}

// findOrigins returns the stored item from which each base item was decoded, or nil. The indexes are the same
// unless the type sorts or filters the list.
func (m *merger) findOrigins(t, b []*node) (stored []*node, inOrder bool) {
	if len(t) == len(b) && m.isOrderPreserved(t, b) {
		return t, true
	}
	stored = make([]*node, len(b))
	for j, i := range matchUnique(signatures(t, b)) {
		if i != noMatch {
			stored[j] = t[i]
		}
	}
	return stored, false
}

// isOrderPreserved reports whether each base item comes from the stored item at its index.
func (m *merger) isOrderPreserved(t, b []*node) bool {
	moved, rewritten := compareLeaves(t, b)
	if moved || len(rewritten) == 0 {
		return !moved
	}
	// A value that changes form cannot be traced. Unless other values identify its item, decode the item
	// alone to confirm the index.
	identified := matchUnique(signatures(t, b))
	return !slices.ContainsFunc(rewritten, func(i int) bool {
		if identified[i] == i {
			return false
		}
		r, fullLevels, ok := m.stored.typ.roundTripIsolated(t[i], m.retryBudget)
		return !ok || !sameEncoding(&r, isolate(t[i], nil, b[i].value, fullLevels))
	})
}

// compareLeaves reports whether a leaf (a scalar with its path) has moved from one item to another, and
// returns the indexes of the objects and arrays that have both lost and gained leaves.
func compareLeaves(t, b []*node) (moved bool, rewritten []int) {
	lost, gained := map[string]bool{}, map[string]bool{}
	for i := range t {
		if t[i].equals(b[i]) {
			continue
		}
		storedLeaves, baseLeaves := sortedLeaves(t[i]), sortedLeaves(b[i])
		loses, gains := addMissing(lost, storedLeaves, baseLeaves), addMissing(gained, baseLeaves, storedLeaves)
		if loses && gains && t[i].isContainer() {
			rewritten = append(rewritten, i)
		}
	}
	for leaf := range lost {
		if gained[leaf] {
			return true, nil
		}
	}
	return false, rewritten
}

// addMissing adds to set the leaves that are not in sorted, and reports whether there were any.
func addMissing(set map[string]bool, leaves, sorted []string) (missing bool) {
	for _, leaf := range leaves {
		if _, found := slices.BinarySearch(sorted, leaf); !found {
			set[leaf], missing = true, true
		}
	}
	return missing
}

// sortedLeaves returns the non-empty scalars of an item, each prefixed with its path.
func sortedLeaves(item *node) (all []string) {
	for _, scalar := range appendScalars(nil, item) {
		if isZeroJSON(scalar) {
			continue
		}
		leaf := canonicalScalar(scalar)
		for n := scalar; n != item; n = n.parent {
			leaf = foldCase(string(n.name)) + "\x00" + leaf
		}
		all = append(all, leaf)
	}
	slices.Sort(all)
	return all
}

// signatures returns a string for each item, made of the item's scalars that also occur in the other list.
func signatures(a, b []*node) (ofA, ofB []string) {
	var all [2][][]string
	occurs := [2]map[string]bool{{}, {}}
	for side, items := range [][]*node{a, b} {
		for _, item := range items {
			own := sortedLeaves(item)
			all[side] = append(all[side], own)
			addMissing(occurs[side], own, nil)
		}
	}
	var joined [2][]string
	for side := range all {
		for _, own := range all[side] {
			shared := slices.DeleteFunc(own, func(leaf string) bool { return !occurs[1-side][leaf] })
			joined[side] = append(joined[side], strings.Join(shared, "\x01"))
		}
	}
	return joined[0], joined[1]
}

// identifiers returns the identifier of each item: its id member, or else all members that are named like
// identifiers. Other members cannot distinguish an edited item from a replacement.
func identifiers(items []*node) []string {
	all := make([]string, len(items))
	for i, item := range items {
		for _, child := range item.elements() {
			if !isIdentifierName(string(child.name)) || isZeroJSON(child) {
				continue
			}
			if bytes.EqualFold(child.name, []byte("id")) {
				all[i] = string(child.value)
				break
			}
			all[i] += string(child.key) + string(child.value)
		}
	}
	return all
}

func isIdentifierName(name string) bool {
	lower := strings.ToLower(name)
	return slices.Contains([]string{"id", "uuid", "key", "sku", "name"}, lower) ||
		strings.HasSuffix(lower, "_id") || strings.HasSuffix(name, "Id") || strings.HasSuffix(name, "ID")
}

// matchUnique returns, for each string in to, its index in from. The index is noMatch unless the string is
// non-empty and occurs exactly once in each slice.
func matchUnique(from, to []string) []int {
	before, after := indexesByValue(from), indexesByValue(to)
	matches := slices.Repeat([]int{noMatch}, len(to))
	for j, s := range to {
		if s != "" && len(before[s]) == 1 && len(after[s]) == 1 {
			matches[j] = before[s][0]
		}
	}
	return matches
}

func indexesByValue(list []string) map[string][]int {
	at := make(map[string][]int, len(list))
	for i, s := range list {
		at[s] = append(at[s], i)
	}
	return at
}

// matchEqual returns, for each new item, the index of an equal base item. Items with equal Go values may
// differ in the stored text, so duplicates are matched only if their pairing is unambiguous.
func matchEqual(baseKeys, newKeys []string, stored []*node) []int {
	head, tail := commonEnds(baseKeys, newKeys)
	after := indexesByValue(newKeys)
	matches := slices.Repeat([]int{noMatch}, len(newKeys))
	for key, from := range indexesByValue(baseKeys) {
		to := after[key]
		differs := func(i int) bool { return !stored[i].equals(stored[from[0]]) }
		inOrder := len(to) == len(from) || len(to) < len(from) && !slices.ContainsFunc(from, differs)
		for k, i := range from {
			switch {
			case inOrder && k < len(to):
				matches[to[k]] = i
			case len(to) <= len(from):
			case i < head:
				matches[i] = i
			case i >= len(baseKeys)-tail:
				matches[i+len(newKeys)-len(baseKeys)] = i
			}
		}
	}
	return matches
}

// dropAmbiguousMoves undoes the matches of moved items if the list both lost and gained values: from
// [{"n":1},{"n":2}] to [{"n":2},{"n":3}] an item has moved, or both were edited.
func dropAmbiguousMoves(matches []int, baseKeys, newKeys []string, items []*node) {
	if !hasExtra(baseKeys, newKeys) || !hasExtra(newKeys, baseKeys) {
		return
	}
	_, tail := commonEnds(baseKeys, newKeys)
	for j, i := range matches {
		if i != j && j < len(newKeys)-tail && items[j].isContainer() {
			matches[j] = noMatch
		}
	}
}

// hasExtra reports whether some string occurs more often in a than in b.
func hasExtra(a, b []string) bool {
	inB := indexesByValue(b)
	for s, at := range indexesByValue(a) {
		if len(at) > len(inB[s]) {
			return true
		}
	}
	return false
}

// commonEnds returns the lengths of the common prefix and the common suffix of a and b, which do not overlap.
func commonEnds(a, b []string) (head, tail int) {
	shorter := min(len(a), len(b))
	for head < shorter && a[head] == b[head] {
		head++
	}
	for head+tail < shorter && a[len(a)-1-tail] == b[len(b)-1-tail] {
		tail++
	}
	return head, tail
}

// maxComparisons limits the number of decoded values that one list item is compared with.
const maxComparisons = 256

// equalityKeys returns a key for each item of b and n, such that equal items have the same key. The key is
// the item's text, unless the encoding is randomised.
func (m *merger) equalityKeys(b, n *node) (baseKeys, newKeys []string) {
	items := slices.Concat(b.elements(), n.elements())
	keys := make([]string, len(items))
	for i, item := range items {
		keys[i] = string(item.value)
	}
	if !b.equals(n) && slices.ContainsFunc(b.elements(), (*node).isContainer) && m.stored.isRandomised() {
		values := m.stored.typ.decodeItems(items)
		if count := len(b.elements()); hasValuePrefix(values[count:], values[:count]) {
			copy(keys[count:], keys[:count])
		} else {
			ofB, ofN := signatures(b.elements(), n.elements())
			unifyEqualKeys(keys, slices.Concat(ofB, ofN), values)
		}
	}
	return keys[:len(b.elements())], keys[len(b.elements()):]
}

// decodeItems decodes each item in isolation. A value is nil if the type ignores the isolated item.
func (typ Type) decodeItems(items []*node) []any {
	absent, _ := typ.Load(isolate(items[0], nil, nil, 0))
	values := make([]any, len(items))
	for i, item := range items {
		if v, ok := typ.Load(isolate(items[0], nil, item.value, 0)); ok && !reflect.DeepEqual(v, absent) {
			values[i] = v
		}
	}
	return values
}

func hasValuePrefix(values, prefix []any) bool {
	return len(values) >= len(prefix) &&
		slices.EqualFunc(values[:len(prefix)], prefix, func(a, b any) bool { return a != nil && reflect.DeepEqual(a, b) })
}

// unifyEqualKeys assigns the same key to items that have the same signature and equal Go values.
func unifyEqualKeys(keys, signatures []string, values []any) {
	distinct := map[string][]int{}
	for i, signature := range signatures {
		if values[i] == nil {
			continue
		}
		at := slices.IndexFunc(distinct[signature], func(other int) bool { return reflect.DeepEqual(values[i], values[other]) })
		if at >= 0 {
			keys[i] = keys[distinct[signature][at]]
		} else if len(distinct[signature]) < maxComparisons {
			distinct[signature] = append(distinct[signature], i)
		}
	}
}
