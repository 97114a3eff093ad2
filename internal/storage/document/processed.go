package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// An execution lists the IDs of the events that it has processed in its document. A long list would slow every commit, so old IDs move
// to another collection. They are copied first, and a commit then removes them from the list. A crash in between loses nothing.

// MovedIDsCollection is the name of the collection of moved IDs, without the prefix.
const MovedIDsCollection = "event_ids"

const (
	// FirstMoveVersion is the version before which no execution has MovedIDs, so that short-lived executions pay nothing for them.
	FirstMoveVersion = 1900
	moveInterval     = 100  // versions between two checks of the list's length
	minIDsForMove    = 2000 // an execution with fewer IDs keeps them all, which saves a read for each event
	idsKeptInList    = 1000 // a repeat is usually recent, and is then recognized without that read
	maxIDsPerMove    = 500  // limits the delay of the commit that moves them

	movedIDsField = "moved_ids"
	// sharedField marks a document that another library has committed. The Python library harel reads only the list, so no ID leaves it.
	sharedField = "shared"
)

// MovedIDs describes the IDs that have left an execution's list. Only a commit changes it.
type MovedIDs struct {
	// Token is part of each moved ID's _id, so that a later execution with the same ID does not inherit them. It is stored before any ID
	// is copied, and never changes. So the IDs of a token that its execution lacks can be deleted.
	Token     bson.ObjectID
	Count     int64 // the number of IDs that have moved
	CheckedAt int64 // version at which the list's length was last checked
}

// MovedIDs reads the field moved_ids, which most executions lack.
func (r *Reader) MovedIDs() MovedIDs {
	field := r.Field(movedIDsField)
	if rawbson.IsMissing(field) {
		return MovedIDs{}
	}
	moved, ok := decodeMovedIDs(field)
	if !ok {
		r.SetDamage(movedIDsField, "lacks a valid token, count or checked_at")
	}
	return moved
}

func decodeMovedIDs(field bson.RawValue) (MovedIDs, bool) {
	token, hasToken := rawbson.Field(field, "token").ObjectIDOK()
	count, hasCount := rawbson.WholeNumber(rawbson.Field(field, "count"))
	checkedAt, hasCheckedAt := rawbson.WholeNumber(rawbson.Field(field, "checked_at"))
	return MovedIDs{Token: token, Count: count, CheckedAt: checkedAt}, hasToken && hasCount && hasCheckedAt && count >= 0
}

// movedIDsFix repairs the field moved_ids. With a valid token, the moved IDs stay known, and only their count is lost.
func movedIDsFix(doc bson.Raw) (fix Fix, isNeeded bool) {
	field := doc.Lookup(movedIDsField)
	moved, ok := decodeMovedIDs(field)
	switch {
	case ok || rawbson.IsMissing(field):
		return Fix{}, false
	case moved.Token.IsZero():
		return replaceField(doc, movedIDsField, removeField), true
	}
	repaired := bson.D{e("token", moved.Token), e("count", max(moved.Count, 1)), e("checked_at", FirstMoveVersion)}
	return replaceField(doc, movedIDsField, literal(repaired)), true
}

// IsMoveDue reports whether the commit should check the length of the list. Once there is a token, a commit without an event ID checks it
// too. Otherwise such commits would be faster, and would make each one that moves IDs conflict.
func (c *Commit) IsMoveDue() bool {
	hasIDs := c.Processed != "" || !c.Base.Moved.Token.IsZero()
	return hasIDs && c.Base.StoredIsCurrent && c.OldVersion >= max(FirstMoveVersion, c.Base.Moved.CheckedAt+moveInterval)
}

// MoveFields returns the projection that IDsToMove reads.
func (c *Commit) MoveFields() bson.D {
	list := orEmptyArray("$processed")
	return bson.D{
		e("version", 1), e("commits."+SlotKey(c.OldVersion), 1), e(sharedField, 1),
		e("length", op("$size", list)), e("oldest", op("$slice", bson.A{list, maxIDsPerMove})),
	}
}

// IDsToMove returns the first elements of the list, as many as the commit should remove.
func (c *Commit) IDsToMove(doc bson.Raw) []bson.RawValue {
	length, _ := rawbson.WholeNumber(doc.Lookup("length"))
	if !rawbson.IsMissing(doc.Lookup(sharedField)) || length <= idsKeptInList || c.Base.Moved.Count+length < minIDsForMove {
		return nil
	}
	return rawbson.ArrayValues(doc.Lookup("oldest"))[:min(length-idsKeptInList, maxIDsPerMove)]
}

// IsSharedListLong reports whether doc, as read with MoveFields, keeps so many IDs for another library that its commits are slow.
func IsSharedListLong(doc bson.Raw) bool {
	const slowLength = 50_000
	length, _ := rawbson.WholeNumber(doc.Lookup("length"))
	return length >= slowLength && !rawbson.IsMissing(doc.Lookup(sharedField))
}

// RecordMove makes the commit store that the list was checked, and remove its first n elements, whose copies must be durable.
func (c *Commit) RecordMove(n int) {
	c.move = MovedIDs{Token: c.Base.Moved.Token, Count: c.Base.Moved.Count + int64(n), CheckedAt: c.OldVersion}
	if c.move.Token.IsZero() {
		c.move.Token = bson.NewObjectID()
	}
}

func (c *Commit) movedIDsAfter() MovedIDs {
	if c.move.Token.IsZero() {
		return c.Base.Moved
	}
	return c.move
}

func (c *Commit) numIDsToRemove() int64 { return c.movedIDsAfter().Count - c.Base.Moved.Count }

// GuessesMovedIDs reports whether Base.Moved is an assumption that the commit's filter must check, because the value was not loaded,
// and the read before the commit was stale.
func (c *Commit) GuessesMovedIDs() bool {
	return c.Base.Version == 0 && c.OldVersion > FirstMoveVersion
}

func (c *Commit) appendProcessedConditions(dst []byte) []byte {
	if c.Processed != "" {
		dst = rawbson.AppendDocument(dst, "processed", func(dst []byte) []byte {
			return bsoncore.AppendStringElement(dst, "$ne", c.Processed)
		})
	}
	switch {
	case !c.GuessesMovedIDs():
		return dst
	case c.Base.Moved.Token.IsZero():
		return bsoncore.AppendNullElement(dst, movedIDsField)
	}
	return rawbson.AppendInt(dst, movedIDsField+".checked_at", c.Base.Moved.CheckedAt)
}

func (c *Commit) appendMoveFields(dst []byte) []byte {
	if c.Base.Version != 0 && !c.Base.StoredIsCurrent && c.IsJSON { // harel writes only JSON, and Repair can remove a commit ID
		dst = bsoncore.AppendBooleanElement(dst, sharedField, true)
	}
	if c.move.Token.IsZero() {
		return dst
	}
	return rawbson.AppendDocument(dst, movedIDsField, func(dst []byte) []byte {
		dst = bsoncore.AppendObjectIDElement(dst, "token", c.move.Token)
		dst = rawbson.AppendInt(dst, "count", c.move.Count)
		return rawbson.AppendInt(dst, "checked_at", c.move.CheckedAt)
	})
}

func (c *Commit) appendProcessedEventID(dst []byte) []byte {
	dst = bsoncore.AppendStringElement(dst, "0", c.Processed)
	if c.SecondID != "" {
		dst = bsoncore.AppendStringElement(dst, "1", c.SecondID)
	}
	return dst
}

// processedListExpr returns the list after a commit that is sent as a pipeline.
func (c *Commit) processedListExpr() bson.D {
	const toTheEnd = 1<<31 - 1
	kept := op("$slice", bson.A{orEmptyArray("$processed"), c.numIDsToRemove(), toTheEnd})
	if c.Processed == "" {
		return kept
	}
	return concatArrays(kept, literal(buildArray(c.appendProcessedEventID)))
}

// IsListedAsProcessed reports whether the list has the commit's event ID. doc must have been read with DiagnosticFields.
func IsListedAsProcessed(doc bson.Raw) bool {
	found, _ := doc.Lookup("processed").BooleanOK()
	return found
}

// HasProcessed reports whether doc, as projected for eventID by LoadFields or LoadQuery, lists that event as processed.
func HasProcessed(doc bson.Raw, eventID string) bool {
	found, _ := doc.Lookup("processed").ArrayOK()
	for element := range rawbson.Elements(bson.Raw(found)) {
		if id, _ := element.Value().StringValueOK(); id == eventID {
			return true
		}
	}
	return false
}

// HandledFilter matches an execution that lists eventID as processed.
func HandledFilter(id, eventID string) bson.D { return append(ByID(id), e("processed", eventID)) }

// ProcessedFields projects moved_ids, and the field that HasProcessed reads.
func ProcessedFields(eventID string) bson.D {
	return bson.D{e(movedIDsField, 1), e("processed", op("$elemMatch", op("$eq", eventID)))}
}

// EventIDRange holds the event IDs from First to Last.
type EventIDRange struct{ First, Last string }

// ProcessedInRangesFields projects moved_ids, and those IDs of the list that are in one of the ranges.
func ProcessedInRangesFields(ranges []EventIDRange) bson.D {
	var isInRange []any
	for _, r := range ranges {
		isInRange = append(isInRange, and(compare("$$this", "$gte", literal(r.First)), compare("$$this", "$lte", literal(r.Last))))
	}
	return bson.D{e(movedIDsField, 1), e("processed", filterExpr(orEmptyArray("$processed"), or(isInRange...)))}
}

// MovedID returns the document that stores one moved ID. It is also the filter that finds that document.
func MovedID(token bson.ObjectID, eventID any) bson.D { return op("_id", movedIDKey(token, eventID)) }

func movedIDKey(token bson.ObjectID, eventID any) bson.D {
	return bson.D{e("token", token), e("event", eventID)}
}

// MovedIDsBetween matches the moved IDs from first to last. It also names the shard key, which a router cannot derive from a range.
func MovedIDsBetween(token bson.ObjectID, first, last any) bson.D {
	return bson.D{e("_id", bson.D{e("$gte", movedIDKey(token, first)), e("$lte", movedIDKey(token, last))}), e("_id.token", token)}
}

// TokenRecordID returns the _id of a document in the counters collection, through which the moved IDs of a deleted execution are found.
// The document exists if the token may have moved IDs, and its only other field, moves, counts the writes to it.
func TokenRecordID(executionID string, token any) bson.D {
	return bson.D{e("execution", executionID), e("token", token)}
}

// TokensQuery returns a query for the MovedIDs of executions.
func TokensQuery(ids []string) Query {
	return Query{Filter: AnyID(ids), Fields: op(movedIDsField, 1), Hint: OnlyID}
}
