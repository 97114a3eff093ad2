package flow

import (
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/base/codec"
)

// If the calls of a Map or a ForEach are named by index, and the items change their order, an item would get another item's result. So
// each call records a hash of its item. An item that has merely changed, as by a new field, is no reason to block the run.

// item is an item of a Map or a ForEach.
type item struct {
	hash       string
	isInItsSet map[string]bool // by hash: the items of the same call
}

// hashItems hashes all items before any begins, because their branches may change them.
func hashItems[T any](c *Context, values []T) []item {
	items := make([]item, len(values))
	isInSet := make(map[string]bool, len(values))
	for i, v := range values {
		hash := shortHash(c.RunID(), appendScalars(encodeItem(v), reflect.Indirect(reflect.ValueOf(v))))
		items[i] = item{hash, isInSet}
		isInSet[hash] = true
	}
	return items
}

// encodeItem returns as much of v's JSON as can be encoded. Items are not stored, so they need not be encodable.
func encodeItem(v any) (text []byte) {
	defer func() { _ = recover() }()
	text, _ = codec.EncodeJSONUnchecked(v)
	return text
}

// appendScalars appends the numbers and strings in v, of which JSON omits the unexported ones. It follows no pointer, because an unexported
// one may lead to state that other goroutines change.
func appendScalars(text []byte, v reflect.Value) []byte {
	switch kind := v.Kind(); {
	case kind == reflect.Struct:
		for _, field := range v.Fields() {
			text = appendScalars(text, field)
		}
	case kind == reflect.Array:
		for _, element := range v.Seq2() {
			text = appendScalars(text, element)
		}
	case kind <= reflect.Complex128, kind == reflect.String:
		text = fmt.Appendf(text, "\x00%#v", v)
	}
	return text
}

const shortHashLength = 8

// shortHash includes the run's ID, so that a stored hash does not show that two runs have the same item.
func shortHash(runID string, text []byte) string {
	sum := sha256.Sum256(slices.Concat([]byte(runID), []byte{0}, text))
	return base64.RawURLEncoding.EncodeToString(sum[:])[:shortHashLength]
}

// itemsWith returns the items of a branch of c that works on it.
func (c *Context) itemsWith(it item) []item { return append(slices.Clip(c.items), it) }

// itemHashes returns the value of Origin.Item for a call of this branch.
func (c *Context) itemHashes() string {
	var all strings.Builder
	for _, it := range c.items {
		all.WriteString(it.hash)
	}
	return all.String()
}

// blockIfItemMoved blocks the run if the named call belongs to another of the current items. cp is the call's checkpoint or nil.
//
// A new call belongs to the item from which the dry run has reached it. Otherwise a replay with another order could pay an item again,
// while the branch that would notice the order has yet to begin.
func (c *Context) blockIfItemMoved(name string, cp *checkpoint) {
	a := c.activation
	if len(c.items) == 0 {
		return
	}
	stored := a.check.itemsByCall[name]
	if cp != nil {
		stored = cp.Item
	} else if a.initial.hasUnfinishedCall(name) {
		stored = a.initial.Calls[name].Item
	}
	if len(stored) != len(c.items)*shortHashLength { // an older call has no hashes, and a deploy may have changed the nesting
		return
	}
	for i, it := range c.items {
		hash := stored[i*shortHashLength:][:shortHashLength]
		if hash != it.hash && it.isInItsSet[hash] {
			c.stopIf(bugf("workflow %q has changed the order of its items, so another item reaches the call %q\n"+
				"Give the items a fixed order, as with slices.Sorted(maps.Keys(m)). A run that began in another order needs that order, "+
				"or a rewind: docs/flow/branches.md#the-order-of-items", a.initial.DefinitionID, name))
		}
	}
}
