package document

import "go.mongodb.org/mongo-driver/v2/bson"

// NextDue finds the execution that is due first after a time, over the index on due_at alone. What is
// due before may be held.
func NextDue(after float64, definitions []string) Query {
	return Query{
		Filter: ofDefinitions(definitions, e("due_at", op("$gt", after))), Fields: bson.D{e("_id", 0), e("due_at", 1)},
		Sort: ascending("due_at"), Hint: dueIndex(definitions), Limit: 1,
	}
}
