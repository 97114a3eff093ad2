package main

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/base/shellword"
)

// storeCommand returns the command line with args, and with the flags that select the current store. Without those, a suggested command
// could change another store.
//
// Subcommands that change data reject an empty flag. To select the default prefix or queue, the line therefore clears its variable, if that
// is set. It does so even if the variable is empty, because the user may have cleared it for the current command only.
func (a *app) storeCommand(args string) string {
	if a.useOutbox {
		return a.outboxCommand(args)
	}
	return a.queueCommand(args)
}

// queueCommand is storeCommand for the current queue, or for the execution store if no queue is selected. It ignores -outbox.
func (a *app) queueCommand(args string) string {
	line := a.databaseCommand(args)
	switch {
	case !a.useFlow && a.mustNameExecutionStore:
		return line + " -flow=false"
	case !a.useFlow:
		return line
	case a.queueName == "" && a.setVariables["MONGOSTORE_QUEUE"]:
		return "MONGOSTORE_QUEUE= " + line + " -flow"
	}
	return line + " " + a.queueFlag(a.queueName)
}

// databaseCommand is storeCommand for the current database and Config.Prefix.
func (a *app) databaseCommand(args string) string {
	line := "mongostore " + args + a.givenFlag("db", a.dbName) + a.givenFlag("prefix", a.configPrefix)
	if a.configPrefix == "" && a.setVariables["MONGOSTORE_PREFIX"] {
		return "MONGOSTORE_PREFIX= " + line
	}
	return line
}

func (a *app) outboxCommand(args string) string {
	return "mongostore " + args + a.givenFlag("db", a.dbName) + a.givenFlag("outbox-prefix", a.outboxPrefix) + " -outbox"
}

// givenFlag returns a space and the named flag with value. It returns "" if value is empty, or the flag is not on the command line.
func (a *app) givenFlag(name, value string) string {
	if _, given := a.line.given[name]; !given || value == "" {
		return ""
	}
	return " -" + name + " " + shellQuoteID(value)
}

// commandFor returns the command line that applies a subcommand to the selected store, with an ID and any further arguments.
func (a *app) commandFor(subcommand string, ids ...string) string {
	line := a.storeCommand(subcommand)
	if slices.ContainsFunc(ids, shellword.NeedsSeparator) || slices.ContainsFunc(ids, isBoolWord) {
		line += " --"
	}
	for _, id := range ids {
		line += " " + shellQuoteID(id)
	}
	return line
}

// suggest returns commandFor in backquotes, for use in a sentence.
func (a *app) suggest(subcommand string, ids ...string) string {
	return "`" + a.commandFor(subcommand, ids...) + "`"
}

// itemNouns returns the singular and the plural of what the selected store holds.
func (a *app) itemNouns() (singular, plural string) {
	switch {
	case a.useOutbox:
		return "delivery", "deliveries"
	case a.useFlow:
		return "run", "runs"
	}
	return "execution", "executions"
}

// nameItem returns an ID with its noun, such as "run order-1".
func (a *app) nameItem(id string) string {
	noun, _ := a.itemNouns()
	return noun + " " + shellQuoteID(id)
}

// joinFirst joins the first few texts with commas, and counts the others.
func joinFirst(texts []string) string {
	const maxShown = 5
	if len(texts) <= maxShown {
		return strings.Join(texts, ", ")
	}
	return strings.Join(texts[:maxShown], ", ") + " and " + pluralize(len(texts)-maxShown, "other", "others")
}

func quotedEntryIDs(entries []pendingOrDeadEntry) (ids []string) {
	for _, e := range entries {
		ids = append(ids, shellQuoteID(e.ID))
	}
	return ids
}

// commandForDeadLetters returns the command line that applies a subcommand to the dead letters of an execution.
func (a *app) commandForDeadLetters(subcommand, id string) string {
	return a.queueCommand(subcommand) + " -execution " + shellQuoteID(id)
}

func (a *app) suggestForDeadLetters(subcommand, id string) string {
	return "`" + a.commandForDeadLetters(subcommand, id) + "`"
}
