package costs_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The filters of these commits also name indexed fields, such as due_at.
func TestCommitsThatTakeOrEndTheLeaseExamineOneDocument(t *testing.T) {
	t.Parallel()
	client, database := mongotest.Standalone(t).Database(t)
	db := client.Database(database)
	newStore(t, client, database, mongostore.Config{ClaimByDefinition: true})
	insertBacklogs(t, db.Collection("executions"), 0, 300, 10)

	takes := document.NewCommit(&document.Contents{ID: "x-00200", OldVersion: 1, Now: 1, Emits: []document.Emit{{}}}, document.KnownState{})
	takes.NewLease = &document.NewLease{Token: "t", Until: 31}
	acks := document.Acks{Token: "t", Seqs: [2][]int64{{200}}, MayEndLease: true}
	ends := document.NewCommit(&document.Contents{ID: "x-00200", OldVersion: 1, Now: 1, Acks: acks}, document.KnownState{})
	ends.MayReplaceEvents = true
	require.True(t, ends.EndsLease())

	var rules document.Rules
	for _, c := range []*document.Commit{&takes, &ends} {
		statement := bson.D{{Key: "q", Value: rules.CommitFilter(c)}, {Key: "u", Value: rules.CommitUpdate(c)}}
		command := bson.D{{Key: "update", Value: "executions"}, {Key: "updates", Value: bson.A{statement}}}
		totals := mongotest.Explain(t, db, rawbson.MustMarshal(command))
		require.EqualValues(t, 1, totals.DocsExamined)
	}
}
