package mongostoretest

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// This file classifies and describes the write commands that CrashAfterEachWrite sees.

// isCrashPoint reports whether m is a write at which CrashAfterEachWrite crashes a process. It excludes the library's own bookkeeping in
// the counters collection, such as settings, sequence numbers and the progress of scans. Notifications need no check here, because the
// proxy does not pass them to its hooks.
func isCrashPoint(m *proxy.Message) bool {
	if !isCommittingWrite(m) || !isAcknowledged(m) || changesNothing(m) {
		return false
	}
	isLibraryCounter := func(id string) bool {
		return id == "settings" || id == runformat.CheckpointScanID || id == runformat.LimitsMarkerID ||
			id == document.Outbox.Name() || id == document.Spawns.Name()
	}
	return !strings.HasSuffix(collectionOf(m), "counters") || !slices.ContainsFunc(writtenIDs(m), isLibraryCounter)
}

// changesNothing reports whether m is Setup's check for pipeline updates, or consists of rawbson.NoChange updates, which only wait for the
// write concern. A slow reply makes the store send those, so they occur in some trials and not in others. If they were counted, "write 5"
// would be a different write in such a trial, and one real write might never be tested with a crash.
func changesNothing(m *proxy.Message) bool {
	updates := rawbson.ArrayValues(m.Request.Lookup("updates"))
	return len(updates) > 0 && !slices.ContainsFunc(updates, func(update bson.RawValue) bool {
		statement, _ := update.DocumentOK()
		return statement.Lookup("u", "$unset", rawbson.AbsentField).IsZero() && statement.Lookup("u", "0", "$set", rawbson.AbsentField).IsZero()
	})
}

func isAcknowledged(m *proxy.Message) bool {
	w, ok := m.Request.Lookup("writeConcern", "w").AsInt64OK()
	return !ok || w != 0
}

// transactionSession returns the BSON of the ID of m's session, or "" if m is not part of a transaction.
func transactionSession(m *proxy.Message) string {
	if _, err := m.Request.LookupErr("autocommit"); err != nil {
		return ""
	}
	id, _ := m.Request.Lookup("lsid").DocumentOK()
	return string(id)
}

func collectionOf(m *proxy.Message) string {
	return rawbson.String(m.Request.Lookup(m.Command))
}

// describeWrite returns a text such as "update executions: order-1, order-2".
func describeWrite(m *proxy.Message) string {
	text := strings.TrimSpace(m.Command + " " + collectionOf(m))
	ids := writtenIDs(m)
	if more := len(ids) - maxItemsInFailureOutput; more > 0 {
		ids = append(ids[:maxItemsInFailureOutput], fmt.Sprintf("and %d more", more))
	}
	if len(ids) > 0 {
		text += ": " + strings.Join(ids, ", ")
	}
	return text
}

// writtenIDs returns the IDs of the documents that m inserts or selects by _id.
func writtenIDs(m *proxy.Message) []string {
	ids := formatIDs(m.Request.Lookup("query", "_id"))
	for field, path := range map[string][]string{"documents": {"_id"}, "updates": {"q", "_id"}, "deletes": {"q", "_id"}} {
		for _, value := range rawbson.ArrayValues(m.Request.Lookup(field)) {
			if statement, ok := value.DocumentOK(); ok {
				ids = append(ids, formatIDs(statement.Lookup(path...))...)
				ids = append(ids, carriedCheckpointID(statement)...)
			}
		}
	}
	return slices.Compact(ids)
}

// carriedCheckpointID returns the ID of the checkpoint that the final commit of a run stores, if any.
func carriedCheckpointID(update bson.Raw) []string {
	var run runformat.GenerationState
	err := json.Unmarshal([]byte(rawbson.String(update.Lookup("u", "$set", "data"))), &run)
	if err != nil || bson.Raw(run.LastCheckpoint).Validate() != nil {
		return nil
	}
	return formatIDs(bson.Raw(run.LastCheckpoint).Lookup("_id"))
}

// formatIDs formats an _id, or the IDs in a condition on it.
func formatIDs(id bson.RawValue) (ids []string) {
	if id.IsZero() {
		return nil
	}
	if doc, ok := id.DocumentOK(); ok {
		run, hasRun := doc.Lookup("run").StringValueOK()
		if name, ok := doc.Lookup("name").StringValueOK(); ok && hasRun { // a checkpoint
			return []string{fmt.Sprintf("%q of %s", name, run)}
		}
		if position, ok := doc.Lookup("name").Int64OK(); ok && hasRun {
			return []string{fmt.Sprintf("items from %d of %s", position, run)}
		}
		for _, value := range append(rawbson.ArrayValues(doc.Lookup("$in")), doc.Lookup("$eq")) {
			ids = append(ids, formatIDs(value)...)
		}
		return ids
	}
	if text, ok := id.StringValueOK(); ok {
		return []string{text}
	}
	return []string{id.String()}
}
