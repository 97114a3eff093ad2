package jsonmerge

import (
	"bytes"
	"reflect"
	"slices"
	"strings"
)

// An item gets back stored fragments only if it is clear which stored item it is. Attaching them to
// another item would be worse than losing them.

// none is the index of an item that has no match.
const none = -1

// list compares the items of t. It returns false if the list is unchanged but the type drops or
// adds items, so that it can only be kept or replaced as a whole.
func (m *merger) list(t, b, n *node) bool {
	if t.equals(b) || m.onlyRandomised(t, b, n) {
		return true
	}
	stored, inOrder := m.origins(t.kids(), b.kids())
	if !inOrder {
		// If the type writes anything that is not stored, the list may hold the plain text of it.
		if b.equals(n) && (len(stored) != len(t.kids()) || slices.Contains(stored, nil)) && !hasMore(facts(b), facts(t)) {
			return false
		}
		t.markRewritten()
	}
	was, is := m.classify(b, n)
	matches := matchEqual(was, is, stored)
	dropAmbiguousMoves(matches, was, is, n.kids())
	for j, i := range matchUnique(identities(b.kids()), identities(n.kids())) {
		if matches[j] == none {
			matches[j] = i
		}
	}
	for j, i := range matches {
		if i != none && stored[i] != nil {
			m.value(stored[i], b.kids()[i], n.kids()[j])
		}
	}
	return true
}

// onlyRandomised reports whether t differs from b only where each encoding does, which leaves nothing to keep.
func (m *merger) onlyRandomised(t, b, n *node) bool {
	return !b.equals(n) && m.stored.randomised() && equalWhereStable(b, b.in(m.stored.second), t)
}

// origins returns the stored item of each base item, or nil. It is the one at the same index, unless the
// type sorts or filters the list.
func (m *merger) origins(t, b []*node) (stored []*node, inOrder bool) {
	if len(t) == len(b) && m.inOrder(t, b) {
		return t, true
	}
	stored = make([]*node, len(b))
	for j, i := range matchUnique(signatures(t, b)) {
		if i != none {
			stored[j] = t[i]
		}
	}
	return stored, false
}

// inOrder reports whether each base item comes from the stored item at its index.
func (m *merger) inOrder(t, b []*node) bool {
	moved, rewritten := compareFacts(t, b)
	if moved || len(rewritten) == 0 {
		return !moved
	}
	// A fact that changes form does not show where it went. Unless other facts identify its item, the type must confirm it.
	identified := matchUnique(signatures(t, b))
	return !slices.ContainsFunc(rewritten, func(i int) bool {
		if identified[i] == i {
			return false
		}
		r, whole, ok := m.stored.typ.readAlone(t[i], m.retries)
		return !ok || !sameEncoding(&r, isolate(t[i], nil, b[i].value, whole))
	})
}

// compareFacts reports whether a fact has left one index and appeared at another, and returns the indexes
// of the objects and arrays that have both lost and gained facts.
func compareFacts(t, b []*node) (moved bool, rewritten []int) {
	lost, gained := map[string]bool{}, map[string]bool{}
	for i := range t {
		if t[i].equals(b[i]) {
			continue
		}
		was, is := facts(t[i]), facts(b[i])
		loses, gains := addMissing(lost, was, is), addMissing(gained, is, was)
		if loses && gains && t[i].isContainer() {
			rewritten = append(rewritten, i)
		}
	}
	for fact := range lost {
		if gained[fact] {
			return true, nil
		}
	}
	return false, rewritten
}

// addMissing adds to set the facts that sorted lacks, and reports whether there were any.
func addMissing(set map[string]bool, facts, sorted []string) (missing bool) {
	for _, fact := range facts {
		if _, found := slices.BinarySearch(sorted, fact); !found {
			set[fact], missing = true, true
		}
	}
	return missing
}

// facts returns the scalars of an item that are not empty, each with its path, sorted.
func facts(item *node) (all []string) {
	for _, scalar := range appendScalars(nil, item) {
		if isEmpty(scalar) {
			continue
		}
		fact := canonical(scalar)
		for n := scalar; n != item; n = n.parent {
			fact = fold(string(n.name)) + "\x00" + fact
		}
		all = append(all, fact)
	}
	slices.Sort(all)
	return all
}

// signatures describes each item by those of its facts that also occur in the other list.
func signatures(a, b []*node) (ofA, ofB []string) {
	var all [2][][]string
	occurs := [2]map[string]bool{{}, {}}
	for side, items := range [][]*node{a, b} {
		for _, item := range items {
			own := facts(item)
			all[side] = append(all[side], own)
			addMissing(occurs[side], own, nil)
		}
	}
	var joined [2][]string
	for side := range all {
		for _, own := range all[side] {
			shared := slices.DeleteFunc(own, func(fact string) bool { return !occurs[1-side][fact] })
			joined[side] = append(joined[side], strings.Join(shared, "\x01"))
		}
	}
	return joined[0], joined[1]
}

// identities returns the identifying members of each item: id if it has one, else all that are named
// like identifiers. Other members do not tell an edited item from one that replaced it.
func identities(items []*node) []string {
	all := make([]string, len(items))
	for i, item := range items {
		for _, kid := range item.kids() {
			if !identifies(string(kid.name)) || isEmpty(kid) {
				continue
			}
			if bytes.EqualFold(kid.name, []byte("id")) {
				all[i] = string(kid.value)
				break
			}
			all[i] += string(kid.key) + string(kid.value)
		}
	}
	return all
}

func identifies(name string) bool {
	lower := strings.ToLower(name)
	return slices.Contains([]string{"id", "uuid", "key", "sku", "name"}, lower) ||
		strings.HasSuffix(lower, "_id") || strings.HasSuffix(name, "Id") || strings.HasSuffix(name, "ID")
}

// matchUnique returns for each of is the index of the same string in was, if it is not empty and
// occurs once in both.
func matchUnique(was, is []string) []int {
	before, after := positions(was), positions(is)
	matches := slices.Repeat([]int{none}, len(is))
	for j, s := range is {
		if s != "" && len(before[s]) == 1 && len(after[s]) == 1 {
			matches[j] = before[s][0]
		}
	}
	return matches
}

func positions(list []string) map[string][]int {
	at := make(map[string][]int, len(list))
	for i, s := range list {
		at[s] = append(at[s], i)
	}
	return at
}

// matchEqual returns for each new item the index of an equal base item. Items that are equal to the
// type may differ in the stored text, so several equal ones match only if it is clear which is which.
func matchEqual(was, is []string, stored []*node) []int {
	head, tail := commonEnds(was, is)
	after := positions(is)
	matches := slices.Repeat([]int{none}, len(is))
	for class, from := range positions(was) {
		to := after[class]
		differs := func(i int) bool { return !stored[i].equals(stored[from[0]]) }
		inOrder := len(to) == len(from) || len(to) < len(from) && !slices.ContainsFunc(from, differs)
		for k, i := range from {
			switch {
			case inOrder && k < len(to):
				matches[to[k]] = i
			case len(to) <= len(from):
			case i < head:
				matches[i] = i
			case i >= len(was)-tail:
				matches[i+len(is)-len(was)] = i
			}
		}
	}
	return matches
}

// dropAmbiguousMoves undoes the matches of moved items if the list both lost and gained values: from
// [{"n":1},{"n":2}] to [{"n":2},{"n":3}] an item has moved, or both were edited.
func dropAmbiguousMoves(matches []int, was, is []string, items []*node) {
	if !hasMore(was, is) || !hasMore(is, was) {
		return
	}
	_, tail := commonEnds(was, is)
	for j, i := range matches {
		if i != j && j < len(is)-tail && items[j].isContainer() {
			matches[j] = none
		}
	}
}

// hasMore reports whether a has some string more often than b.
func hasMore(a, b []string) bool {
	inB := positions(b)
	for s, at := range positions(a) {
		if len(at) > len(inB[s]) {
			return true
		}
	}
	return false
}

// commonEnds returns how many items are the same at the start and, of the others, at the end.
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

// maxAlike bounds the number of values that one item is compared with.
const maxAlike = 256

// classify returns a string for each item of b and n, the same for items that are equal. That is their
// text, unless the encoding is randomised.
func (m *merger) classify(b, n *node) (was, is []string) {
	items := slices.Concat(b.kids(), n.kids())
	classes := make([]string, len(items))
	for i, item := range items {
		classes[i] = string(item.value)
	}
	if !b.equals(n) && slices.ContainsFunc(b.kids(), (*node).isContainer) && m.stored.randomised() {
		values := m.stored.typ.loadItems(items)
		if count := len(b.kids()); startsWith(values[count:], values[:count]) {
			copy(classes[count:], classes[:count])
		} else {
			ofB, ofN := signatures(b.kids(), n.kids())
			joinEqualValues(classes, slices.Concat(ofB, ofN), values)
		}
	}
	return classes[:len(b.kids())], classes[len(b.kids()):]
}

// loadItems decodes each item alone. The value is nil if the type does not read the item out of context.
func (typ Type) loadItems(items []*node) []any {
	absent, _ := typ.Load(isolate(items[0], nil, nil, 0))
	values := make([]any, len(items))
	for i, item := range items {
		if v, ok := typ.Load(isolate(items[0], nil, item.value, 0)); ok && !reflect.DeepEqual(v, absent) {
			values[i] = v
		}
	}
	return values
}

func startsWith(values, prefix []any) bool {
	return len(values) >= len(prefix) &&
		slices.EqualFunc(values[:len(prefix)], prefix, func(a, b any) bool { return a != nil && reflect.DeepEqual(a, b) })
}

// joinEqualValues gives one class to items that have the same signature and equal Go values.
func joinEqualValues(classes, signatures []string, values []any) {
	alike := map[string][]int{}
	for i, signature := range signatures {
		if values[i] == nil {
			continue
		}
		at := slices.IndexFunc(alike[signature], func(other int) bool { return reflect.DeepEqual(values[i], values[other]) })
		if at >= 0 {
			classes[i] = classes[alike[signature][at]]
		} else if len(alike[signature]) < maxAlike {
			alike[signature] = append(alike[signature], i)
		}
	}
}
