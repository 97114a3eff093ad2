package document

import "go.mongodb.org/mongo-driver/v2/bson"

// NextDueQuery returns an index-only query for the earliest due_at after the given time. Earlier values are
// skipped, because those executions may be leased.
func NextDue(after float64, definitions []string) Query {
	return Query{
		Filter: withDefinitions(definitions, e("due_at", op("$gt", after))), Fields: bson.D{e("_id", 0), e("due_at", 1)},
		Sort: ascending("due_at"), Hint: dueIndexHint(definitions), Limit: 1,
	}
}
