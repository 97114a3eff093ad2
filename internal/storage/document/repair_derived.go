package document

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// isOnlyTrace reports whether AppendTrace created doc and no commit has followed. A damaged execution can also lack its version and
// snapshot, but it still has an outbox field.
func isOnlyTrace(doc bson.Raw) bool { return Read("", doc).IsStub() && doc.Lookup("outbox").Type == 0 }

// SnapshotDamage returns the damage that keeps every Go type from loading the snapshot of doc, or nil if there is none. A binary
// snapshot is not checked, because decoding it requires its codec and its Go type.
func SnapshotDamage(doc bson.Raw) *Damage {
	if isOnlyTrace(doc) {
		return nil
	}
	r := Read("", doc)
	if data, isJSON := r.Snapshot(); isJSON {
		if _, err := RowOf(data); err != nil || string(bytes.TrimSpace(data)) == "null" {
			r.SetDamage("data", "is not a valid JSON snapshot")
		}
	}
	return r.Damage
}

// DerivedFixes returns the fixes for fields such as status and due_at, which are computed from other fields. Those other fields
// must be valid. A due_at or timer_at that is merely too early needs no fix, because healthy documents have such times. Adopt, in
// contrast, always recomputes timer_at.
func (r *Rules) DerivedFixes(doc bson.Raw, now float64) (fixes []Fix) {
	if isOnlyTrace(doc) {
		if !isTime(doc.Lookup("finished_at")) {
			fixes = append(fixes, Fix{[]string{"finished_at"}, unchangedCondition(doc, "version", "finished_at"), bson.A{op("$set", op("finished_at", now))}})
		}
		return fixes
	}
	if !isUsableCount(doc.Lookup("version")) {
		return []Fix{replaceField(doc, "version", toInt32OrInt64Expr(highestRecordedVersion(doc)))}
	}
	for _, fix := range []Fix{r.headerFix(doc, now), r.scheduleFix(doc, now), deadAtFix(doc, now)} {
		if len(fix.Fields) > 0 {
			fixes = append(fixes, fix)
		}
	}
	return fixes
}

// highestRecordedVersion returns the highest version in the snapshot and the commit IDs of doc, and at least 1.
func highestRecordedVersion(doc bson.Raw) int64 {
	var snapshot struct {
		Version int64 `json:"version"`
	}
	_ = json.Unmarshal([]byte(rawbson.String(doc.Lookup("data"))), &snapshot) // an unreadable snapshot records no version
	version := int64(1)
	if snapshot.Version < CountLimit {
		version = max(snapshot.Version, 1)
	}
	commits, _ := doc.Lookup("commits").DocumentOK()
	for slot := range rawbson.Elements(commits) {
		id, _ := slot.Value().ObjectIDOK()
		version = max(version, int64(binary.BigEndian.Uint32(id[:4])))
	}
	return version
}

// headerFix returns the fix for the top-level copies of snapshot values, such as status. If another library made the last commit,
// the fix replaces damaged and outdated copies. If mongostore made it, the fix replaces only damaged copies, because mongostore's
// snapshots need not contain these values, and a difference therefore proves nothing.
func (r *Rules) headerFix(doc bson.Raw, now float64) (fix Fix) {
	version, _ := rawbson.WholeNumber(doc.Lookup("version"))
	isOwnCommit := SlotOf(doc, version).IsForVersion(version)
	row := Row{Promoted: Read("", doc).Promoted()}
	text, hasRow := doc.Lookup("data").StringValueOK()
	hasRow = hasRow && SnapshotDamage(doc) == nil
	if hasRow {
		definition := row.DefinitionID
		row, _ = RowOf([]byte(text))
		row.DefinitionID = cmp.Or(row.DefinitionID, definition)
	}
	// If status is missing and the snapshot is unreadable, the fix stores an empty status, and must then also remove finished_at. Otherwise
	// an execution that may still be running would count as finished.
	mayBeStale := !isOwnCommit && (hasRow || rawbson.IsMissing(doc.Lookup("status")))
	set := bson.D{}
	lostText := false
	for _, field := range r.copyFieldsFromSnapshot(row, now) {
		if stored := doc.Lookup(field.Key); isDamagedHeaderField(field.Key, stored) || mayBeStale && r.isStaleHeaderField(field.Key, stored, row) {
			set = append(set, field)
			fix.Fields = append(fix.Fields, field.Key)
			lostText = lostText || !hasRow && !isTimeField(field.Key)
		}
	}
	fix.Conditions = unchangedCondition(doc, fix.Fields...)
	fix.Update = bson.A{op("$set", set)}
	if !isOwnCommit || lostText {
		fix.Conditions = unchangedCondition(doc, "version", "commits")
	}
	// The snapshot could not be read here, so the fix cannot restore the damaged field's real value. Remove the commit ID, so that
	// Load takes the header from the snapshot instead of from these copies. The next commit then rewrites them.
	if isOwnCommit && lostText {
		fix.Fields = append(fix.Fields, "commits")
		fix.Update = append(fix.Update, op("$unset", "commits."+SlotKey(version)))
	}
	return fix
}

func isTimeField(name string) bool { return name == "updated_at" || name == "finished_at" }

func isDamagedHeaderField(name string, v bson.RawValue) bool {
	if isTimeField(name) {
		return v.Type != 0 && !isTime(v)
	}
	return isInvalid(v, ofType(bson.TypeString)) || name == "status" && rawbson.IsMissing(v)
}

// isStaleHeaderField reports whether the valid or missing value v differs from the snapshot's.
func (r *Rules) isStaleHeaderField(name string, v bson.RawValue, row Row) bool {
	differs := func(at *float64) bool {
		stored, ok := ReadSeconds(v)
		return !ok || at != nil && *at != stored
	}
	switch {
	case name == "updated_at":
		return differs(row.Updated)
	case name == "finished_at" && r.FinalStatuses[row.Status]:
		return differs(row.Finished)
	case name == "finished_at":
		return v.Type != 0
	}
	stored, _ := rawbson.OptionalString(v)
	return stored != map[string]string{
		"definition_id": row.DefinitionID, "parent_id": row.ParentID, "status": row.Status, "outcome": row.Outcome, "active_path": row.ActivePath,
	}[name]
}

// scheduleFix returns the fix of due_at, timer_at and stuck_at, if one of them is damaged, missing or too late.
func (r *Rules) scheduleFix(doc bson.Raw, now float64) Fix {
	fix := Fix{Update: r.rescheduleStages(now)}
	// due_at may be up to a minute too late without counting as damaged, because the process that wrote it may have a clock that runs ahead.
	for name, tolerance := range map[string]float64{"due_at": longLeaseThresholdSeconds, "timer_at": 0, "stuck_at": 0} {
		stored, isValid := ReadSeconds(doc.Lookup(name))
		latest, isNeeded := ReadSeconds(rawbson.LookupNested(doc, "recomputed", name))
		if name == "due_at" { // any due_at in the past lets relays find an overdue timer, so it is not too late
			latest = max(latest, now)
		}
		if !isValid && (isNeeded || doc.Lookup(name).Type != 0) || isNeeded && stored > latest+tolerance {
			fix.Fields = append(fix.Fields, name)
		}
	}
	fix.Conditions = unchangedCondition(doc, fix.Fields...)
	return fix
}

// deadAtFix returns the fix of dead_at, which must be a time if there are dead letters, and otherwise absent.
func deadAtFix(doc bson.Raw, now float64) Fix {
	hasDead := len(Read("", doc).Values("dead")) > 0
	deadAt := doc.Lookup("dead_at")
	if hasDead && isTime(deadAt) || !hasDead && deadAt.Type == 0 {
		return Fix{}
	}
	return replaceField(doc, "dead_at", cond(hasEntriesExpr("dead"), now, removeField))
}
