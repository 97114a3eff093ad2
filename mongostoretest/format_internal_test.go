package mongostoretest

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/execstore/mongostore"
)

func TestMessagesGrowInProportionToNestedValues(t *testing.T) {
	t.Parallel()
	zeros := "[" + strings.Repeat("0,", 1000) + "0]"
	for name, value := range map[string]string{
		"arrays":   strings.Repeat("[", 3000) + zeros + strings.Repeat("]", 3000),
		"objects":  strings.Repeat(`{"a":0,"b":`, 3000) + "0" + strings.Repeat("}", 3000),
		"long key": `{"` + strings.Repeat("k", 10_000) + `":` + zeros + "}",
	} {
		for function, text := range map[string]string{
			"formatExecution": formatExecution(&mongostore.Inspection{Data: []byte(value)}),
			"formatDiff":      formatDiff(json.RawMessage(value), nil),
			"flattenDocument": flattenDocument(map[string]any{"value": parseJSON([]byte(value))}).String(),
		} {
			assert.Less(t, len(text), 4*len(value), "%s of %s", function, name)
		}
		assert.Contains(t, formatDiff(json.RawMessage(value), json.RawMessage(strings.ReplaceAll(value, "0", "1"))), ": got ", name)
	}
}
