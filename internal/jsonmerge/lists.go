package jsonmerge

import (
	"bytes"
	"reflect"
	"slices"
	"strings"
)

// Stored fragments are restored to a list item only if the item matches a stored item unambiguously.
// Attaching them to the wrong item would be worse than losing them.

const noMatchIndex = -1

// diffList collects the fragments to restore in the stored list t. It returns false if the list is unchanged
// but the Go type drops or adds items, so the list can only be kept or replaced as a whole.
func (m *merger) diffList(t, b, n *node) bool {
	if t.equals(b) || m.differsOnlyInRandomValues(t, b, n) {
		return true
	}
	stored, inOrder := m.findStoredOrigins(t.elements(), b.elements())
	if !inOrder {
		// Keep the stored list only if the encoder adds no value, such as ciphertext for stored plaintext.
		if b.equals(n) && (len(stored) != len(t.elements()) || slices.Contains(stored, nil)) && !hasExtraOccurrences(sortedLeaves(b), sortedLeaves(t)) {
			return false
		}
		t.markMustRewrite()
	}
	baseKeys, newKeys := m.itemEqualityKeys(b, n)
	matches := matchEqualItems(baseKeys, newKeys, stored)
	dropAmbiguousMoves(matches, baseKeys, newKeys, n.elements())
	for j, i := range matchUniqueStrings(itemIdentifiers(b.elements()), itemIdentifiers(n.elements())) {
		if matches[j] == noMatchIndex {
			matches[j] = i
		}
	}
	for j, i := range matches {
		if i != noMatchIndex && stored[i] != nil {
			m.diffValue(stored[i], b.elements()[i], n.elements()[j])
		}
	}
	return true
}

// differsOnlyInRandomValues reports whether the new list n differs from b, the stored list t re-encoded,
// while t differs from b only in randomised values such as ciphertext. Then t has nothing to preserve.
func (m *merger) differsOnlyInRandomValues(t, b, n *node) bool {
	return !b.equals(n) && m.storedRoundTrip.isEncodingRandomised() && equalWhereStable(b, b.counterpartIn(m.storedRoundTrip.secondEncoding), t)
}

// findStoredOrigins returns, for each re-encoded item in b, the stored item in t that it came from, or nil.
// inOrder is false if the Go type may have sorted or filtered the list.
func (m *merger) findStoredOrigins(t, b []*node) (stored []*node, inOrder bool) {
	if len(t) == len(b) && m.isOrderPreserved(t, b) {
		return t, true
	}
	stored = make([]*node, len(b))
	for j, i := range matchUniqueStrings(sharedLeafSignatures(t, b)) {
		if i != noMatchIndex {
			stored[j] = t[i]
		}
	}
	return stored, false
}

// isOrderPreserved reports whether each re-encoded item b[i] comes from the stored item t[i].
func (m *merger) isOrderPreserved(t, b []*node) bool {
	moved, rewritten := compareLeaves(t, b)
	if moved || len(rewritten) == 0 {
		return !moved
	}
	// A re-encoded value, such as ciphertext, cannot be traced to its stored item by its text. Unless the
	// item's other values identify it, decode the stored item alone to confirm that it kept its index.
	identified := matchUniqueStrings(sharedLeafSignatures(t, b))
	return !slices.ContainsFunc(rewritten, func(i int) bool {
		if identified[i] == i {
			return false
		}
		r, fullLevels, ok := m.storedRoundTrip.typ.roundTripIsolated(t[i], m.retryBudget)
		return !ok || !hasSameEncoding(&r, buildIsolatedText(t[i], nil, b[i].value, fullLevels))
	})
}

// compareLeaves reports whether a leaf (a scalar with its path) is in a different item in b than in t. It
// also returns the indexes of the objects and arrays that both lost and gained leaves.
func compareLeaves(t, b []*node) (moved bool, rewritten []int) {
	lost, gained := map[string]bool{}, map[string]bool{}
	for i := range t {
		if t[i].equals(b[i]) {
			continue
		}
		storedLeaves, baseLeaves := sortedLeaves(t[i]), sortedLeaves(b[i])
		loses, gains := addMissingLeaves(lost, storedLeaves, baseLeaves), addMissingLeaves(gained, baseLeaves, storedLeaves)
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

// addMissingLeaves adds to set the leaves that are not in sorted, and reports whether there were any.
func addMissingLeaves(set map[string]bool, leaves, sorted []string) (missing bool) {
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

// sharedLeafSignatures returns a string per item, made of the item's scalars that the other list also has.
func sharedLeafSignatures(a, b []*node) (ofA, ofB []string) {
	var all [2][][]string
	occurs := [2]map[string]bool{{}, {}}
	for side, items := range [][]*node{a, b} {
		for _, item := range items {
			own := sortedLeaves(item)
			all[side] = append(all[side], own)
			addMissingLeaves(occurs[side], own, nil)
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

// itemIdentifiers returns the identifier of each item: its id member, or else all members that are named like
// identifiers. Other members cannot distinguish an edited item from a replacement.
func itemIdentifiers(items []*node) []string {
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
			all[i] += string(child.quotedName) + string(child.value)
		}
	}
	return all
}

func isIdentifierName(name string) bool {
	lower := strings.ToLower(name)
	return slices.Contains([]string{"id", "uuid", "key", "sku", "name"}, lower) ||
		strings.HasSuffix(lower, "_id") || strings.HasSuffix(name, "Id") || strings.HasSuffix(name, "ID")
}

// matchUniqueStrings returns, for each string in to, its index in from. The index is noMatchIndex unless the
// string is non-empty and occurs exactly once in each slice.
func matchUniqueStrings(from, to []string) []int {
	before, after := indexesByValue(from), indexesByValue(to)
	matches := slices.Repeat([]int{noMatchIndex}, len(to))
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

// matchEqualItems returns, for each new item, the index of an equal old item, or noMatchIndex. Items with
// equal Go values may differ in the stored text, so duplicates match only if their pairing is unambiguous.
func matchEqualItems(baseKeys, newKeys []string, stored []*node) []int {
	head, tail := commonPrefixSuffixLengths(baseKeys, newKeys)
	after := indexesByValue(newKeys)
	matches := slices.Repeat([]int{noMatchIndex}, len(newKeys))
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

// dropAmbiguousMoves undoes the matches of moved items if the list both lost and gained values. For example,
// [{"n":1},{"n":2}] can become [{"n":2},{"n":3}] either by moving an item or by editing both.
func dropAmbiguousMoves(matches []int, baseKeys, newKeys []string, items []*node) {
	if !hasExtraOccurrences(baseKeys, newKeys) || !hasExtraOccurrences(newKeys, baseKeys) {
		return
	}
	_, tail := commonPrefixSuffixLengths(baseKeys, newKeys)
	for j, i := range matches {
		if i != j && j < len(newKeys)-tail && items[j].isContainer() {
			matches[j] = noMatchIndex
		}
	}
}

// hasExtraOccurrences reports whether some string occurs more often in a than in b.
func hasExtraOccurrences(a, b []string) bool {
	inB := indexesByValue(b)
	for s, at := range indexesByValue(a) {
		if len(at) > len(inB[s]) {
			return true
		}
	}
	return false
}

// commonPrefixSuffixLengths measures the prefix and the suffix that a and b share. The two never overlap.
func commonPrefixSuffixLengths(a, b []string) (head, tail int) {
	shorter := min(len(a), len(b))
	for head < shorter && a[head] == b[head] {
		head++
	}
	for head+tail < shorter && a[len(a)-1-tail] == b[len(b)-1-tail] {
		tail++
	}
	return head, tail
}

// maxComparisonsPerItem keeps the cost of matching list items by decoded value linear in the list's length.
const maxComparisonsPerItem = 256

// itemEqualityKeys returns a key for each item of the lists b and n, such that equal items have the same key.
// The key is the item's JSON. If the JSON varies per encoding, items with equal Go values share one key.
func (m *merger) itemEqualityKeys(b, n *node) (baseKeys, newKeys []string) {
	items := slices.Concat(b.elements(), n.elements())
	keys := make([]string, len(items))
	for i, item := range items {
		keys[i] = string(item.value)
	}
	if !b.equals(n) && slices.ContainsFunc(b.elements(), (*node).isContainer) && m.storedRoundTrip.isEncodingRandomised() {
		values := m.storedRoundTrip.typ.decodeItemsSeparately(items)
		if count := len(b.elements()); hasValuePrefix(values[count:], values[:count]) {
			copy(keys[count:], keys[:count])
		} else {
			ofB, ofN := sharedLeafSignatures(b.elements(), n.elements())
			unifyEqualKeys(keys, slices.Concat(ofB, ofN), values)
		}
	}
	return keys[:len(b.elements())], keys[len(b.elements()):]
}

// decodeItemsSeparately returns a Go value per item, or nil if the decoder rejects or ignores the item alone.
func (typ Type) decodeItemsSeparately(items []*node) []any {
	absent, _ := typ.Load(buildIsolatedText(items[0], nil, nil, 0))
	values := make([]any, len(items))
	for i, item := range items {
		if v, ok := typ.Load(buildIsolatedText(items[0], nil, item.value, 0)); ok && !reflect.DeepEqual(v, absent) {
			values[i] = v
		}
	}
	return values
}

func hasValuePrefix(values, prefix []any) bool {
	return len(values) >= len(prefix) &&
		slices.EqualFunc(values[:len(prefix)], prefix, func(a, b any) bool { return a != nil && reflect.DeepEqual(a, b) })
}

// unifyEqualKeys sets keys[i] to keys[j] if an earlier item j has the same signature and an equal Go value.
func unifyEqualKeys(keys, signatures []string, values []any) {
	distinct := map[string][]int{}
	for i, signature := range signatures {
		if values[i] == nil {
			continue
		}
		at := slices.IndexFunc(distinct[signature], func(other int) bool { return reflect.DeepEqual(values[i], values[other]) })
		if at >= 0 {
			keys[i] = keys[distinct[signature][at]]
		} else if len(distinct[signature]) < maxComparisonsPerItem {
			distinct[signature] = append(distinct[signature], i)
		}
	}
}
