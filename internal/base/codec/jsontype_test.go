package codec

import (
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPlainTypesNeedNoInspection(t *testing.T) {
	t.Parallel()
	type tree struct {
		At       time.Time
		Children []*tree
		Counts   map[string]int
		cache    any `json:"-"`
	}
	require.False(t, jsonTypeOf(reflect.TypeFor[*tree]()).needsInspection)
	require.False(t, HoldsInterface(reflect.TypeOf(tree{cache: 1})))
}
