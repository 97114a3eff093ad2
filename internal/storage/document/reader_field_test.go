package document

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

func TestFieldEqualsLookupForAnyNumberOfFields(t *testing.T) {
	t.Parallel()
	const maxFields = 2 * len(Reader{}.fieldEnds)
	fields := bson.D{}
	for n := range maxFields {
		doc := rawbson.MustMarshal(fields)
		r := Read("", doc)
		for i := range maxFields {
			name := fmt.Sprint("f", i)
			require.True(t, doc.Lookup(name).Equal(r.Field(name)), "%s among %d fields", name, n)
		}
		fields = append(fields, e(fmt.Sprint("f", n), fmt.Sprint(n)))
	}
}
