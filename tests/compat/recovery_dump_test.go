package compat

import "go.mongodb.org/mongo-driver/v2/bson"

// The signals that change a schedule to stored.EditedSpec, and that delete it.
const (
	dumpedEdit   = `{"name": "edit", "payload": {"json": "{\"cron\":\"25 * * * *\",\"zone\":\"Asia/Kolkata\",\"skip_overlap\":true}"}}`
	dumpedDelete = `{"name": "edit", "payload": {"json": "{\"delete\":true}"}}`
)

// dumpedRecovery is like dumpedFeatures for the recovery database.
var dumpedRecovery = map[string]map[string]string{
	runsCollection: {
		"renamed":      `{"blocked": {"attempts": 1}, "signals": [{"name": "go"}]}`,
		"lossy":        `{"blocked": {"attempts": 1}, "signals": [{"name": "go"}]}`,
		"overtaken":    `{"cancelled": {"first_later_signal": 1}, "signals": [{"number": 1}]}`,
		"selecting":    `{"calls": {"select first": {"until": "2024-03-01T12:50:00Z", "sources": "[\"signal yes\",\"signal no\"]"}}}`,
		"awaits-child": `{"child_waits": {"count": 1}}`,

		"cron report/waiting": `{"calls": {"select next": {"until": "2024-03-01T12:50:00Z"}}, "signals": null}`,
		"cron report/edited":  `{"calls": {"select next": {"until": "2024-03-01T12:50:00Z"}}, "signals": [` + dumpedEdit + `]}`,
		"cron report/deleted": `{"signals": [` + dumpedEdit + `, ` + dumpedDelete + `]}`,
		"cron report/new":     `{"input": {"json": "{\"cron_format\":1}"}, "signals": [` + dumpedEdit + `]}`,

		"spent-2": `{"ticket": {"cost": 5}, "tickets": [{"cost": 5, "state": "waiting"}]}`,
		"metered": `{"tickets": [{"call": "step second", "cost": 5, "state": "waiting"}]}`,

		"monthly": `{"ended_periods": [{"number": 2, "ended_by": "ContinueAsNew"}, {"number": 3, "checkpoints": 1}]}`,
		"rerun":   `{"ended_periods": [{"number": 2}, {"number": 3, "ended_by": "Rerun", "status": "FAILED"}]}`,
		"rewound": `{"ended_periods": [{"ended_by": "Rewind"}], "exceptions": {"all": ["step mail"], "unreached": ["step mail"]}}`,

		"locked":   `{"calls": {"step book": {"postponed": 1, "attempts": null}}}`,
		"unlocked": `{"calls": {"step book": {"postponed": 1, "attempts": null}}}`,
	},
	limitsCollection: {"tokens": `{"key_starts": {"runs": [[1709293800000, 5]], "steps": [[1709293800000, 5]]}}`},
}

var (
	isPresent = bson.M{"$exists": true}
	isAbsent  = bson.M{"$exists": false}
	// orphanedCheckpoint belongs to the period that the rerun has dropped.
	orphanedCheckpoint = bson.M{"_id.run": "rerun", "_id.name": "step jan"}
	// oldestKeptCheckpoint belongs to the period that the next ContinueAsNew drops.
	oldestKeptCheckpoint = bson.M{"_id.run": "monthly", "_id.name": "step feb"}
)

// dumpedRecoveryFilters has, by collection, filters that must each match a document of the recovery database.
var dumpedRecoveryFilters = map[string][]bson.M{
	runsCollection: {
		{"_id": "renamed", "outcome": bson.Regex{Pattern: `"step charge"`}, "run.failing.call": "blocked"},
		{"_id": "lossy", "outcome": bson.Regex{Pattern: `"Cents"`}, "run.failing.call": "blocked"},
		{"_id": "parent/pay", "outcome": bson.Regex{Pattern: `^\[flow code "declined"\] `}},
		{"_id": "spent-2", "tickets.own": bson.Regex{Pattern: `x5$`}},
		{"_id": "rerun", "data": bson.Regex{Pattern: `"orphans":\["`}},
		{"_id": "rewound", "data": bson.Regex{Pattern: `"keys_in":"`}},
		{"_id": "restored", "restored_at": isPresent, "$expr": bson.M{"$eq": bson.A{"$restored_at", "$paused_at"}}},
		{"_id": "held-back", "restored_at": isAbsent, "paused_at": isPresent},
		{"_id": "paused-before", "restored_at": isAbsent, "paused_at": isPresent},
	},
	"flow_checkpoints": {
		{"_id.run": "cron report/waiting", "_id.name": "step start", "data": "true"},
		{"_id.run": "declined", "_id.name": "step charge", "error": `[flow code "declined"] card 42: declined`},
		{"_id.run": "parent", "_id.name": "child parent/pay", "error": bson.Regex{Pattern: `^\[flow code "declined"\] `}},
		{"_id.run": "rewound", "_id.name": "step charge", "key": isPresent},
		{"_id.run": "rewound", "_id.name": "signal go#1", "sent_at": isPresent},
		orphanedCheckpoint, oldestKeptCheckpoint,
	},
	"executions": {
		{"_id": "locked", "lease.postponed": 1, "lease.attempts": 0},
		{"_id": "unlocked", "lease.postponed": 1, "lease.attempts": 0},
	},
	"outbox_deliveries": {
		{"_id": "mailer:locked", "postponed": 1, "runs": 0},
		{"_id": "mailer:unlocked", "postponed": 1, "runs": 0},
		{"_id": "mailer:behind", "status": "waiting"},
	},
}
