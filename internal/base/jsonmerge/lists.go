package jsonmerge

import (
	"bytes"
	"reflect"
	"slices"
	"strings"
)

// Unknown data in a stored list item is copied to a new item only if the two items match unambiguously.
// Attaching the data to the wrong item would be worse than losing it.

const noMatchIndex = -1

// tryRecordListPartsToKeep records the data in stored list items that the Go type would lose, for copying to
// the matching new items. It returns false if the caller should keep the whole stored list instead.
func (m *merger) tryRecordListPartsToKeep(storedList, reencodedList, newList *node) bool {
	if storedList.equals(reencodedList) || m.canSkipItemsOfRandomisedList(storedList, reencodedList, newList) {
		return true
	}
	origins, inOrder := m.mapReencodedItemsToStored(storedList.elements(), reencodedList.elements())
	if !inOrder {
		// The type's JSON methods have dropped or added items, although the program did not change the list. Keep the whole stored list, so that
		// the dropped items survive. But use the new list if encoding has produced a value that the stored list lacks, such as ciphertext for
		// stored plaintext. Keeping the stored list would discard that value.
		if reencodedList.equals(newList) && (len(origins) != len(storedList.elements()) || slices.Contains(origins, nil)) && !hasAnyStringMoreOftenThan(sortedScalarsWithPaths(reencodedList), sortedScalarsWithPaths(storedList)) {
			return false
		}
		storedList.markCannotCopyVerbatim()
	}
	oldKeys, newKeys := m.itemEqualityKeys(reencodedList, newList)
	matches := matchEqualItems(oldKeys, newKeys, origins)
	unmatchAmbiguouslyMovedItems(matches, oldKeys, newKeys, newList.elements())
	for j, i := range matchUniqueStrings(itemIdentifiers(reencodedList.elements()), itemIdentifiers(newList.elements())) {
		if matches[j] == noMatchIndex {
			matches[j] = i
		}
	}
	for j, i := range matches {
		if i != noMatchIndex && origins[i] != nil {
			m.recordValuePartsToKeep(origins[i], reencodedList.elements()[i], newList.elements()[j])
		}
	}
	return true
}

// canSkipItemsOfRandomisedList reports whether the item-by-item comparison of a changed list can be
// skipped, because the stored list has no data that the Go type would lose. It checks only types that encode
// the same value differently each time, as encryption does, and returns false for all others.
func (m *merger) canSkipItemsOfRandomisedList(storedList, reencodedList, newList *node) bool {
	return !reencodedList.equals(newList) && m.storedRoundTrip.isEncodingRandomised() && equalIgnoringRandomizedValues(reencodedList, reencodedList.findAtSamePathIn(m.storedRoundTrip.reencodingToDetectRandomness), storedList)
}

// mapReencodedItemsToStored maps the items of a JSON list that was decoded and encoded again back to the stored
// items. An untraceable item maps to nil. inOrder is false if the Go type may have sorted or filtered the
// list.
func (m *merger) mapReencodedItemsToStored(storedItems, reencodedItems []*node) (origins []*node, inOrder bool) {
	if len(storedItems) == len(reencodedItems) && m.isOrderPreserved(storedItems, reencodedItems) {
		return storedItems, true
	}
	origins = make([]*node, len(reencodedItems))
	for j, i := range matchUniqueStrings(joinItemScalarsFoundInBothLists(storedItems, reencodedItems)) {
		if i != noMatchIndex {
			origins[j] = storedItems[i]
		}
	}
	return origins, false
}

// isOrderPreserved reports whether decoding and encoding a list left every item at its index.
func (m *merger) isOrderPreserved(storedItems, reencodedItems []*node) bool {
	moved, rewritten := findMovedOrRewrittenItems(storedItems, reencodedItems)
	if moved || len(rewritten) == 0 {
		return !moved
	}
	// The encoder changed values in some items, for example by encrypting them, which could hide a move. Such
	// an item has not moved if its remaining values identify it, or if it decodes to the same data as the
	// stored item at its index.
	identified := matchUniqueStrings(joinItemScalarsFoundInBothLists(storedItems, reencodedItems))
	return !slices.ContainsFunc(rewritten, func(i int) bool {
		if identified[i] == i {
			return false
		}
		r, unpruned, ok := m.storedRoundTrip.typ.reencodeJSONPrunedToNode(storedItems[i], m.decodeRetryBudget)
		return !ok || !hasSameEncoding(&r, buildJSONPrunedToNode(storedItems[i], nil, reencodedItems[i].value, unpruned))
	})
}

// findMovedOrRewrittenItems reports whether decoding and encoding a list moved a value to another index, as a
// decoder that sorts does. If not, it returns the indexes of items whose values changed, as by encryption.
func findMovedOrRewrittenItems(storedItems, reencodedItems []*node) (moved bool, rewritten []int) {
	lost := map[string]bool{}
	gained := map[string]bool{}
	for i := range storedItems {
		if storedItems[i].equals(reencodedItems[i]) {
			continue
		}
		storedLeaves := sortedScalarsWithPaths(storedItems[i])
		reencodedLeaves := sortedScalarsWithPaths(reencodedItems[i])
		loses := addDifferenceToSet(lost, storedLeaves, reencodedLeaves)
		gains := addDifferenceToSet(gained, reencodedLeaves, storedLeaves)
		if loses && gains && storedItems[i].isContainer() {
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

// addDifferenceToSet adds to set the strings that are in include but not in sortedExclude, and reports whether there were any.
func addDifferenceToSet(set map[string]bool, include, sortedExclude []string) (missing bool) {
	for _, leaf := range include {
		if _, found := slices.BinarySearch(sortedExclude, leaf); !found {
			set[leaf] = true
			missing = true
		}
	}
	return missing
}

// sortedScalarsWithPaths returns the non-zero scalar values inside a JSON list item, each prefixed with its path in the
// item.
func sortedScalarsWithPaths(item *node) (all []string) {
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

// joinItemScalarsFoundInBothLists returns a fingerprint for each item of two JSON lists, for matching items between the lists. A
// fingerprint joins those scalar values of the item that also occur in the other list. Values that only one list has, such as ciphertext or
// unknown members, thus do not prevent a match.
func joinItemScalarsFoundInBothLists(a, b []*node) (ofA, ofB []string) {
	var all [2][][]string
	occurs := [2]map[string]bool{{}, {}}
	for side, items := range [][]*node{a, b} {
		for _, item := range items {
			own := sortedScalarsWithPaths(item)
			all[side] = append(all[side], own)
			addDifferenceToSet(occurs[side], own, nil)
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

// itemIdentifiers returns an ID for each JSON list item, so that an item is recognized after an edit. The ID
// is the item's "id" member, or else a combination of members such as "key", "sku" or "user_id".
func itemIdentifiers(items []*node) []string {
	all := make([]string, len(items))
	for i, item := range items {
		for _, child := range item.elements() {
			if !looksLikeIDMemberName(string(child.name)) || isZeroJSON(child) {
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

func looksLikeIDMemberName(name string) bool {
	lower := strings.ToLower(name)
	return slices.Contains([]string{"id", "uuid", "key", "sku", "name"}, lower) ||
		strings.HasSuffix(lower, "_id") || strings.HasSuffix(name, "Id") || strings.HasSuffix(name, "ID")
}

// matchUniqueStrings returns, for each string in to, its index in from. The index is noMatchIndex unless the
// string is non-empty and occurs exactly once in each slice.
func matchUniqueStrings(from, to []string) []int {
	before := indexesByValue(from)
	after := indexesByValue(to)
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

// matchEqualItems returns, for each item of the new list, the index of an equal item in the old list, or
// noMatchIndex. Equal items may hide different unknown fields, so duplicates are paired only where that is
// safe:
//   - If their number is unchanged, they are paired in order.
//   - If some were removed, they are paired in order only if their stored JSON is identical.
//   - If some were added, only those in the unchanged start and end of the list are paired.
func matchEqualItems(oldKeys, newKeys []string, storedItems []*node) []int {
	head, tail := commonPrefixSuffixLengths(oldKeys, newKeys)
	after := indexesByValue(newKeys)
	matches := slices.Repeat([]int{noMatchIndex}, len(newKeys))
	for key, from := range indexesByValue(oldKeys) {
		to := after[key]
		differs := func(i int) bool { return !storedItems[i].equals(storedItems[from[0]]) }
		inOrder := len(to) == len(from) || len(to) < len(from) && !slices.ContainsFunc(from, differs)
		for k, i := range from {
			switch {
			case inOrder && k < len(to):
				matches[to[k]] = i
			case len(to) <= len(from):
			case i < head:
				matches[i] = i
			case i >= len(oldKeys)-tail:
				matches[i+len(newKeys)-len(oldKeys)] = i
			}
		}
	}
	return matches
}

// unmatchAmbiguouslyMovedItems undoes the pairing of old and new list items that seem to have moved but may have been
// edited instead. For example, [{"n":1},{"n":2}] can become [{"n":2},{"n":3}] by moving one item or by
// editing both. The doubt arises only if the list both lost and gained items.
func unmatchAmbiguouslyMovedItems(matches []int, oldKeys, newKeys []string, newItems []*node) {
	if !hasAnyStringMoreOftenThan(oldKeys, newKeys) || !hasAnyStringMoreOftenThan(newKeys, oldKeys) {
		return
	}
	_, tail := commonPrefixSuffixLengths(oldKeys, newKeys)
	for j, i := range matches {
		if i != j && j < len(newKeys)-tail && newItems[j].isContainer() {
			matches[j] = noMatchIndex
		}
	}
}

func hasAnyStringMoreOftenThan(a, b []string) bool {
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

// maxComparisonsPerItem limits how many other list items an item is compared with, to avoid quadratic time.
const maxComparisonsPerItem = 256

// itemEqualityKeys returns a comparison key for each item of the two lists. Equal items get the same key.
// Normally the key is the item's JSON. If the JSON changes with every encoding, as ciphertext does, items are
// compared by their decoded Go values instead.
func (m *merger) itemEqualityKeys(reencodedList, newList *node) (oldKeys, newKeys []string) {
	items := slices.Concat(reencodedList.elements(), newList.elements())
	keys := make([]string, len(items))
	for i, item := range items {
		keys[i] = string(item.value)
	}
	if !reencodedList.equals(newList) && slices.ContainsFunc(reencodedList.elements(), (*node).isContainer) && m.storedRoundTrip.isEncodingRandomised() {
		values := m.storedRoundTrip.typ.decodeItemsSeparately(items)
		if count := len(reencodedList.elements()); startsWithEqualValues(values[count:], values[:count]) {
			copy(keys[count:], keys[:count])
		} else {
			oldSignatures, newSignatures := joinItemScalarsFoundInBothLists(reencodedList.elements(), newList.elements())
			assignSameKeyToEqualValues(keys, slices.Concat(oldSignatures, newSignatures), values)
		}
	}
	return keys[:len(reencodedList.elements())], keys[len(reencodedList.elements()):]
}

// decodeItemsSeparately decodes each JSON list item as if it were the only item of its list. An item's result
// is nil if the decoder rejects or ignores the item.
func (typ Type) decodeItemsSeparately(items []*node) []any {
	absent, _ := typ.Load(buildJSONPrunedToNode(items[0], nil, nil, 0))
	values := make([]any, len(items))
	for i, item := range items {
		if v, ok := typ.Load(buildJSONPrunedToNode(items[0], nil, item.value, 0)); ok && !reflect.DeepEqual(v, absent) {
			values[i] = v
		}
	}
	return values
}

func startsWithEqualValues(values, prefix []any) bool {
	return len(values) >= len(prefix) &&
		slices.EqualFunc(values[:len(prefix)], prefix, func(a, b any) bool { return a != nil && reflect.DeepEqual(a, b) })
}

// assignSameKeyToEqualValues gives list items the same key if they decode to equal Go values. The slices have
// one element per item. For speed, only items with the same signature (a cheap fingerprint) are compared.
func assignSameKeyToEqualValues(keys, signatures []string, values []any) {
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
