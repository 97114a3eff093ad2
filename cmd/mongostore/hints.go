package main

import (
	"strings"

	"github.com/execstore/mongostore/internal/base/shellword"
)

// withStore adds the flags that select the current store to the arguments of a suggested command. Without them,
// the command could change another store.
func (a *app) withStore(args string) string {
	if a.useOutbox {
		return a.withOutbox(args)
	}
	return a.withQueue(args)
}

// withQueue adds the flags that select the current queue, or the execution store if no queue is selected. It ignores -outbox.
func (a *app) withQueue(args string) string {
	args += a.givenFlags("db", "prefix")
	if a.useFlow {
		return args + " " + a.queueFlag(a.queueName)
	}
	return args
}

func (a *app) withOutbox(args string) string {
	return args + a.givenFlags("db", "outbox-prefix") + " -outbox"
}

// givenFlags returns the named flags with their values, each after a space. It omits those that are not on the command line.
func (a *app) givenFlags(names ...string) (flags string) {
	for _, name := range names {
		if value, given := a.line.given[name]; given {
			if name == "db" {
				value = a.dbName // print the resolved name, because most commands that change data would reject an empty -db
			}
			flags += " -" + name + " " + shellQuoteID(value)
		}
	}
	return flags
}

// commandFor returns the command line that applies a subcommand to the selected store, with at most one ID.
func (a *app) commandFor(subcommand string, ids ...string) string {
	line := "mongostore " + a.withStore(subcommand)
	for _, id := range ids {
		if shellword.NeedsSeparator(id) || isBoolWord(id) {
			line += " --"
		}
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
	return "mongostore " + a.withQueue(subcommand) + " -execution " + shellQuoteID(id)
}

func (a *app) suggestForDeadLetters(subcommand, id string) string {
	return "`" + a.commandForDeadLetters(subcommand, id) + "`"
}
