package runlog

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// appendTicket appends the field "ticket" of an action's record, unless t is zero.
func appendTicket(doc []byte, t runformat.Ticket) []byte {
	if t == (runformat.Ticket{}) {
		return doc
	}
	return rawbson.AppendDocument(doc, "ticket", func(fields []byte) []byte {
		fields = bsoncore.AppendStringElement(fields, "limit", t.Limit)
		fields = bsoncore.AppendStringElement(fields, "key", t.Key)
		fields = bsoncore.AppendInt64Element(fields, "priority", int64(t.Priority))
		return bsoncore.AppendInt64Element(fields, "cost", int64(t.Cost))
	})
}

func parseTicket(record bson.Raw) runformat.Ticket {
	limit, _ := record.Lookup("ticket", "limit").StringValueOK()
	key, _ := record.Lookup("ticket", "key").StringValueOK()
	priority, _ := rawbson.WholeNumber(record.Lookup("ticket", "priority"))
	cost, _ := rawbson.WholeNumber(record.Lookup("ticket", "cost"))
	return runformat.Ticket{Limit: limit, Key: key, Priority: int(priority), Cost: int(cost)}
}
