package document

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// isOnlyTrace reports whether AppendTrace created doc, as opposed to an execution that has lost its version and snapshot.
func isOnlyTrace(doc bson.Raw) bool { return Read("", doc).IsStub() && doc.Lookup("outbox").Type == 0 }

// SnapshotDamage returns why no Go type can load the snapshot of doc, or nil. A binary snapshot is not checked, because
// decoding it requires its codec and its Go type.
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

// DerivedFixes returns the fixes of the fields that are computed from other fields. Those other fields must be valid. Unlike
// Adopt, it does not change a time that is merely earlier than necessary, because healthy documents have such times.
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

// headerFix returns the fix of the fields that copy values from the snapshot. If mongostore made the last commit, only
// damaged fields are replaced, because its snapshots need not contain these values.
func (r *Rules) headerFix(doc bson.Raw, now float64) (fix Fix) {
	version, _ := rawbson.WholeNumber(doc.Lookup("version"))
	isOwnCommit := SlotOf(doc, version).IsForVersion(version)
	row := Row{Promoted: Read("", doc).Promoted()}
	text, hasRow := doc.Lookup("data").StringValueOK()
	if hasRow = hasRow && SnapshotDamage(doc) == nil; hasRow {
		definition := row.DefinitionID
		row, _ = RowOf([]byte(text))
		row.DefinitionID = cmp.Or(row.DefinitionID, definition)
	}
	mayBeStale := !isOwnCommit && (hasRow || rawbson.IsMissing(doc.Lookup("status"))) // with a status, a stale finished_at would allow a purge
	set, lostText := bson.D{}, false
	for _, field := range r.copyFieldsFromSnapshot(row, now) {
		if stored := doc.Lookup(field.Key); isDamagedHeaderField(field.Key, stored) || mayBeStale && r.isStaleHeaderField(field.Key, stored, row) {
			set, fix.Fields = append(set, field), append(fix.Fields, field.Key)
			lostText = lostText || !hasRow && !isTimeField(field.Key)
		}
	}
	fix.Conditions, fix.Update = unchangedCondition(doc, fix.Fields...), bson.A{op("$set", set)}
	if !isOwnCommit || lostText {
		fix.Conditions = unchangedCondition(doc, "version", "commits")
	}
	if isOwnCommit && lostText { // without the commit ID, Load takes the header from the snapshot, and the next commit rewrites it
		fix.Fields, fix.Update = append(fix.Fields, "commits"), append(fix.Update, op("$unset", "commits."+SlotKey(version)))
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
	for name, tolerance := range map[string]float64{"due_at": longLeaseThresholdSeconds, "timer_at": 0, "stuck_at": 0} { // the writer's clock may be ahead
		stored, isValid := ReadSeconds(doc.Lookup(name))
		latest, isNeeded := ReadSeconds(rawbson.LookupNested(doc, "recomputed", name))
		if name == "due_at" { // any past time lets relays find an overdue timer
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
	hasDead, deadAt := len(Read("", doc).Values("dead")) > 0, doc.Lookup("dead_at")
	if hasDead && isTime(deadAt) || !hasDead && deadAt.Type == 0 {
		return Fix{}
	}
	return replaceField(doc, "dead_at", cond(hasEntriesExpr("dead"), now, removeField))
}
