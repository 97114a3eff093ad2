package mongostoretest

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/notify"
)

type databaseDump map[documentKey]fieldValues

type documentKey struct{ collection, id string }

// dumpDatabase reads every document in the store's database. It skips the internal collections that the
// library updates in the background.
func dumpDatabase(ctx context.Context, store adminStore) (databaseDump, error) {
	db := store.Database()
	names, err := db.ListCollectionNames(ctx, bson.D{{Key: "type", Value: "collection"}})
	if err != nil {
		return nil, err
	}
	dump := databaseDump{}
	for _, name := range names {
		flatten := documentFlattenerFor(name, names)
		if flatten == nil {
			continue
		}
		cursor, err := db.Collection(name).Find(ctx, bson.D{})
		if err != nil {
			return nil, err
		}
		var docs []bson.Raw
		if err := cursor.All(ctx, &docs); err != nil {
			return nil, err
		}
		for _, doc := range docs {
			values, _ := parseBSON(doc).(map[string]any)
			dump[documentKey{name, formatValue(values["_id"])}] = flatten(values)
		}
	}
	return dump, nil
}

// documentFlattenerFor returns the function that converts the collection's documents to field paths and
// values. It returns nil for system collections and for those that this library updates in the background.
func documentFlattenerFor(collection string, allCollections []string) func(map[string]any) fieldValues {
	// An application may have its own "counters" collection, for example. So a collection counts as the
	// library's only if related collections, such as "executions", exist too.
	hasSiblings := func(name string, siblings ...string) bool {
		prefix, ok := strings.CutSuffix(collection, name)
		return ok && !slices.ContainsFunc(siblings, func(other string) bool { return !slices.Contains(allCollections, prefix+other) })
	}
	switch {
	case strings.HasPrefix(collection, "system."), isLimitsCollection(collection),
		hasSiblings(notify.Collection, "executions"), hasSiblings(notify.Collection, "deliveries"),
		hasSiblings("counters", "executions"), hasSiblings("keys", "deliveries", "events"), hasSiblings("deliveries", "keys", "events"):
		return nil
	case hasSiblings("executions"):
		return flattenExecution
	}
	return flattenDocument
}

func flattenDocument(doc map[string]any) fieldValues {
	f := fieldValues{}
	f.addScalarsByFieldPath("", doc)
	return f
}

// flattenExecution converts an execution document to field paths and values, so that [Twice] can detect
// changes. It keeps only the snapshot and the pending events, spawns and timers. It omits the version,
// because a repeated commit that changes nothing else is harmless.
func flattenExecution(doc map[string]any) fieldValues {
	if doc["data"] == nil && doc["trace"] == nil { // not an execution: the application has its own collection named "executions"
		return flattenDocument(doc)
	}
	f := fieldValues{}
	snapshot := doc["data"]
	if text, ok := snapshot.(string); ok {
		snapshot = parseJSON([]byte(text))
	}
	f.addScalarsByFieldPath("", snapshot)
	delete(f, "version")
	for field, name := range map[string]string{"outbox": "event", "spawns": "child"} {
		entries, _ := doc[field].([]any)
		for _, entry := range entries {
			values, _ := entry.(map[string]any)
			if event, ok := values["event"].(string); ok {
				values["event"] = parseJSON([]byte(event))
			}
			f[pendingEntryPathPrefix+name+" "+formatValue(values["seq"])] = formatValue(entry)
		}
	}
	timers, _ := doc["timers"].(map[string]any)
	for path, at := range timers {
		f[pendingEntryPathPrefix+"timer "+path] = formatValue(at)
		if number, ok := at.(json.Number); ok {
			seconds, _ := number.Float64()
			f[pendingEntryPathPrefix+"timer "+path] = formatTime(document.Time(seconds))
		}
	}
	return f
}

// pendingEntryPathPrefix marks undelivered events, spawns and timers in a database dump. [Twice] prints the
// dump's field paths, so an added event reads as "new event 3". Twice does not report such fields when they
// disappear, because the relay deletes entries after delivery.
const pendingEntryPathPrefix = "new "

const maxReportedDifferences = 12

// describeChangesTo returns one line per change from this dump to a later one, ignoring the listed fields.
func (d databaseDump) describeChangesTo(after databaseDump, except []string) (lines []string) {
	all := maps.Clone(d)
	maps.Copy(all, after)
	for _, key := range slices.SortedFunc(maps.Keys(all), func(a, b documentKey) int {
		return cmp.Or(cmp.Compare(a.collection, b.collection), cmp.Compare(a.id, b.id))
	}) {
		old := d[key]
		current := after[key]
		if line := formatInsertOrDelete(key, old, current); line != "" && !isIgnoredField(key.collection, except) {
			lines = append(lines, line)
			continue
		}
		for _, field := range old.differingPaths(current) {
			name := key.collection + "." + field
			gone := current[field] == ""
			if !(gone && strings.HasPrefix(field, pendingEntryPathPrefix)) && !isIgnoredField(name, except) {
				lines = append(lines, fmt.Sprintf("%s of %s: %s -> %s", name, key.id, old.valueOrAbsent(field), current.valueOrAbsent(field)))
			}
		}
	}
	if more := len(lines) - maxReportedDifferences; more > 0 {
		lines = append(lines[:maxReportedDifferences], fmt.Sprintf("and %d more", more))
	}
	return lines
}

// formatInsertOrDelete describes a document that was inserted (before is nil) or deleted (after is nil). It
// returns "" if the document exists in both dumps.
func formatInsertOrDelete(key documentKey, before, after fieldValues) string {
	switch {
	case before == nil:
		return fmt.Sprintf("%s: document inserted: {%s}", key.collection, after)
	case after == nil:
		return fmt.Sprintf("%s: document deleted: %s", key.collection, key.id)
	}
	return ""
}

// isIgnoredField reports whether except lists the field or one of its parents.
func isIgnoredField(name string, except []string) bool {
	return slices.ContainsFunc(except, func(named string) bool {
		rest, ok := strings.CutPrefix(name, named)
		return ok && (rest == "" || rest[0] == '.' || rest[0] == '[')
	})
}
