package monitor

import (
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/shellword"
)

// A suggested command has every flag that selects its store, even an empty one. Otherwise a default or the operator's
// environment could select another store that has the same IDs.

// suggestCommand returns a command line for the execution store or queue of m, in quotation marks.
func (m *monitor) suggestCommand(subcommand string) string {
	if origin, queue := m.executionStore.Origin(); origin != nil {
		return quoteCommand(subcommand + storeFlags(admin.ForStore(origin), "prefix") + formatFlag("queue", queue))
	}
	return quoteCommand(subcommand + storeFlags(m.executionStore, "prefix"))
}

// suggestOutboxCommand is suggestCommand for the outbox.
func (m *monitor) suggestOutboxCommand(subcommand string) string {
	return quoteCommand(subcommand + " -outbox" + storeFlags(m.outboxStore, "outbox-prefix"))
}

func storeFlags(store admin.Queries, prefixFlag string) string {
	return formatFlag("db", store.Database().Name()) + formatFlag(prefixFlag, store.Prefix())
}

// formatFlag uses "=", because a value may look like a flag.
func formatFlag(name, value string) string { return " -" + name + "=" + shellword.Quote(value) }

func quoteCommand(args string) string { return "“mongostore " + args + "”" }
