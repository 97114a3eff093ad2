package compat

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

const (
	runsCollection   = "flow_executions"
	limitsCollection = "flow__limits_executions"
)

// dumpedFeatures has, by collection and ID, a part of each snapshot that the features database must hold. Without this check, a
// fixture could miss its state and still reach its end. Package runformat describes the members.
var dumpedFeatures = map[string]map[string]string{
	runsCollection: {
		"holds":      `{"ticket": {"limit": "tenants", "key": "acme"}, "tickets": [{"state": "admitted"}]}`,
		"queued":     `{"ticket": {"limit": "tenants", "key": "acme"}, "tickets": [{"state": "waiting"}]}`,
		"urgent":     `{"tickets": [{"key": "acme", "priority": 5, "state": "waiting"}]}`,
		"raised-3":   `{"tickets": [{"key": "raised", "state": "waiting"}]}`,
		"stopped":    `{"tickets": [{"key": "stopped", "state": "waiting"}]}`,
		"step-holds": `{"tickets": [{"call": "step call", "limit": "api", "state": "begun", "rated": true}]}`,
		"step-waits": `{"tickets": [{"call": "step call", "limit": "api", "state": "waiting"}]}`,

		"streaming": `{"stream": {"end": 3}, "failing": {"call": "step answer"}, "failed_attempts": [{"number": 1}]}`,
		"mapping":   `{"maps": {"map pages": {"begun": 4}}}`,
		"signal-wins": `{"child_queues": [""], "calls": {
			"select first": {"pending": true}, "select first: signal go": {"select": "select first"}}}`,
		"child-wins":      `{"child_queues": ["mail"], "calls": {"select first": {"pending": true}}}`,
		"signal-wins/kid": `{"parent": {"attached": true}}`,
		"times-out":       `{"timeout": 3600000000000, "deadline": "2024-03-01T12:50:00Z"}`,
		"delayed":         `{"start_at": "2024-03-01T12:50:00Z"}`,
		"entity":          `{"signals": [{"payload": {"json": "\"two\""}, "starts": true}, {"payload": {"json": "\"three\""}, "starts": true}]}`,
		"new-entity":      `{"signals": [{"name": "item", "starts": true}]}`,
		"schedule report": `{"chosen_time": "2024-03-01T05:30:00Z", "calls": {"sleep 2024-03-04T05:30:00Z": {"pending": true}}}`,
	},
	"flow_mail_executions": {
		"times-out/kid": `{"parent": {"attached": true, "deadline": "2024-03-01T12:50:00Z"}}`,
	},
	limitsCollection: {
		"tenants": `{"overrides": {"raised": {"concurrency": 2}, "stopped": {"concurrency": -1}},
			"holders": [{"run": "holds"}, {"run": "raised-1"}, {"run": "raised-2"}]}`,
		"api": `{"overrides": {"": {"concurrency": 1, "rate": 2}}, "holders": [{"run": "step-holds"}]}`,
	},
}

// requireSnapshots reads the documents without the library.
func requireSnapshots(t *testing.T, db *mongo.Database, dumped map[string]map[string]string) {
	for collection, parts := range dumped {
		for id, part := range parts {
			var doc struct{ Data string }
			require.NoError(t, db.Collection(collection).FindOne(t.Context(), bson.M{"_id": id}).Decode(&doc), id)
			var snapshot, want any
			require.NoError(t, json.Unmarshal([]byte(doc.Data), &snapshot), id)
			require.NoError(t, json.Unmarshal([]byte(part), &want), id)
			require.True(t, containsJSON(snapshot, want), "%s lacks %s: %s", id, part, doc.Data)
		}
	}
}

// requireDocuments checks, without the library, that each filter matches a document of its collection.
func requireDocuments(t *testing.T, db *mongo.Database, dumped map[string][]bson.M) {
	for collection, filters := range dumped {
		for _, filter := range filters {
			require.NoError(t, db.Collection(collection).FindOne(t.Context(), filter).Err(), "%s: %v", collection, filter)
		}
	}
}

// containsJSON reports whether value has all members of part. Arrays must have the same length, but may differ in order.
func containsJSON(value, part any) bool {
	switch part := part.(type) {
	case map[string]any:
		object, _ := value.(map[string]any)
		for name, member := range part {
			if !containsJSON(object[name], member) {
				return false
			}
		}
		return object != nil
	case []any:
		array, _ := value.([]any)
		for _, element := range part {
			if !slices.ContainsFunc(array, func(v any) bool { return containsJSON(v, element) }) {
				return false
			}
		}
		return len(array) == len(part)
	}
	return value == part
}
