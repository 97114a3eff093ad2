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

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/notify"
)

// sight is what stands in a database: the fields of each document, by its place.
type sight map[place]fields

type place struct{ collection, id string }

// look reads a database.
func look(ctx context.Context, r backend) (sight, error) {
	db := r.Database()
	names, err := db.ListCollectionNames(ctx, bson.D{{Key: "type", Value: "collection"}})
	if err != nil {
		return nil, err
	}
	seen := sight{}
	for _, name := range names {
		read := readerFor(name, names)
		if read == nil {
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
			values, _ := ofBSON(doc).(map[string]any)
			seen[place{name, jsonText(values["_id"])}] = read(values)
		}
	}
	return seen, nil
}

// readerFor tells how to read one of the collections of a database. Those of a store are known by their neighbours,
// whatever its prefix: a program may count in a collection counters of its own. nil: relays and buses write there in
// the background.
func readerFor(collection string, all []string) func(map[string]any) fields {
	beside := func(name string, neighbours ...string) bool {
		prefix, is := strings.CutSuffix(collection, name)
		return is && !slices.ContainsFunc(neighbours, func(other string) bool { return !slices.Contains(all, prefix+other) })
	}
	switch {
	case strings.HasPrefix(collection, "system."),
		beside(notify.Collection, "executions"), beside(notify.Collection, "deliveries"),
		beside("counters", "executions"), beside("keys", "deliveries", "events"), beside("deliveries", "keys", "events"):
		return nil
	case beside("executions"):
		return ofExecution
	}
	return ofDocument
}

func ofDocument(doc map[string]any) fields {
	f := fields{}
	f.add("", doc)
	return f
}

// ofExecution leaves out what a relay changes, and the version: a commit that changes nothing else does no
// harm.
func ofExecution(doc map[string]any) fields {
	if doc["data"] == nil && doc["trace"] == nil { // the program has executions of its own
		return ofDocument(doc)
	}
	f := fields{}
	snapshot := doc["data"]
	if text, is := snapshot.(string); is {
		snapshot = ofJSON([]byte(text))
	}
	f.add("", snapshot)
	delete(f, "version")
	for field, name := range map[string]string{"outbox": "event", "spawns": "child"} {
		entries, _ := doc[field].([]any)
		for _, entry := range entries {
			values, _ := entry.(map[string]any)
			if event, is := values["event"].(string); is {
				values["event"] = ofJSON([]byte(event))
			}
			f[entryMark+name+" "+jsonText(values["seq"])] = jsonText(entry)
		}
	}
	timers, _ := doc["timers"].(map[string]any)
	for path, at := range timers {
		f[entryMark+"timer "+path] = jsonText(at)
		if number, is := at.(json.Number); is {
			seconds, _ := number.Float64()
			f[entryMark+"timer "+path] = timeText(document.Time(seconds))
		}
	}
	return f
}

// entryMark begins the names of what an execution owes. What is gone of that is no difference, because the
// relay removes it.
const entryMark = "new "

const mostDifferences = 12

// differences tells, a line each, what differs after something was done.
func (s sight) differences(after sight, except []string) (lines []string) {
	places := maps.Clone(s)
	maps.Copy(places, after)
	for _, at := range slices.SortedFunc(maps.Keys(places), func(a, b place) int {
		return cmp.Or(cmp.Compare(a.collection, b.collection), cmp.Compare(a.id, b.id))
	}) {
		was, is := s[at], after[at]
		if whole := missing(at, was, is); whole != "" && !isExcept(at.collection, except) {
			lines = append(lines, whole)
			continue
		}
		for _, field := range was.unlike(is) {
			name, gone := at.collection+"."+field, is[field] == ""
			if !(gone && strings.HasPrefix(field, entryMark)) && !isExcept(name, except) {
				lines = append(lines, fmt.Sprintf("%s of %s: %s, then %s", name, at.id, was.text(field), is.text(field)))
			}
		}
	}
	if more := len(lines) - mostDifferences; more > 0 {
		lines = append(lines[:mostDifferences], fmt.Sprintf("and %d more", more))
	}
	return lines
}

// missing tells of a document that is there only before or only after; else it is empty.
func missing(at place, was, is fields) string {
	switch {
	case was == nil:
		return fmt.Sprintf("%s has one more document: {%s}", at.collection, is)
	case is == nil:
		return fmt.Sprintf("%s has lost %s", at.collection, at.id)
	}
	return ""
}

// isExcept is whether a field, or one that it is part of, was named.
func isExcept(name string, except []string) bool {
	return slices.ContainsFunc(except, func(named string) bool {
		rest, is := strings.CutPrefix(name, named)
		return is && (rest == "" || rest[0] == '.' || rest[0] == '[')
	})
}
