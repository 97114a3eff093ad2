package codec

import (
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// CheckIntegersAreKept returns an *EncodeError if a decoder rounds a big integer in v to a float64, as encoding/json does for an int64 in
// an interface. The error omits the integer, which may be secret. An integer that is omitted or converted in another way is not reported.
//
// text is the JSON of v, or nil if the caller does not have it. decode must return v after the codec has encoded and decoded it, or nil. It
// is called only if v may contain an integer beyond 2^53.
func CheckIntegersAreKept(v any, text []byte, decode func() any) error {
	if text == nil {
		text = marshalOrNil(v)
	}
	if !mayHaveBigInteger(text) {
		return nil
	}
	decoded := decode()
	countBefore := countLiterals(text)
	countAfter := countLiterals(marshalOrNil(decoded))
	before := sync.OnceValue(func() bigNumbers { return bigNumbersOf(v) })
	after := sync.OnceValue(func() bigNumbers { return bigNumbersOf(decoded) })
	for literal := range numberLiterals(text) {
		if !isBigInteger(literal) || fitsFloat64(literal) {
			continue
		}
		var isRounded bool
		if rounded := roundedLiteral(literal); rounded != literal {
			isRounded = countAfter[literal] < countBefore[literal] && countAfter[rounded] > countBefore[rounded]
		} else { // rounding leaves the literal unchanged, so compare the Go types
			isRounded = before().integers[literal] && !after().integers[literal] && after().floats[literal]
		}
		if isRounded {
			const reason = "is an integer that would be rounded to a float64 when decoded; use a string or a field of an integer type"
			return &EncodeError{Path: pathOfLiteral(text, literal), Reason: reason}
		}
	}
	return nil
}

// marshalOrNil returns the JSON of v, or nil if encoding/json fails or panics. A failure is not an error, because the user's custom codec
// may support values that encoding/json does not.
func marshalOrNil(v any) (text []byte) {
	defer func() { _ = recover() }()
	text, _ = EncodeJSONUnchecked(v)
	return text
}

func countLiterals(text []byte) map[string]int {
	counts := map[string]int{}
	for literal := range numberLiterals(text) {
		counts[literal]++
	}
	return counts
}

func pathOfLiteral(text []byte, literal string) string {
	steps, _ := findNumber(parseTree(text), json.Number(literal))
	slices.Reverse(steps)
	return strings.Join(steps, "")
}

// findNumber returns the steps of a path, the last one first. Prepending each step to a string would copy the path once for each level.
func findNumber(tree any, number json.Number) (steps []string, found bool) {
	switch tree := tree.(type) {
	case json.Number:
		return nil, tree == number
	case []any:
		for i, item := range tree {
			if steps, found := findNumber(item, number); found {
				return append(steps, "["+strconv.Itoa(i)+"]"), true
			}
		}
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(tree)) {
			if steps, found := findNumber(tree[key], number); found {
				return append(steps, "."+key), true
			}
		}
	}
	return nil, false
}
