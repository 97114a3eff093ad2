package monitor

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/shellword"
)

// The pages suggest mongostore commands for operators to copy. Each command has every flag that selects its store, even if the value is
// empty. Otherwise a default or the operator's environment could point the command at another store that has the same IDs.

// commandLine returns a command for the execution store or queue of m.
func (m *monitor) commandLine(subcommand string, args ...string) string {
	flags := storeFlags(m.executionStore, "prefix")
	if origin, queue := m.executionStore.Origin(); origin != nil {
		flags = storeFlags(admin.ForStore(origin), "prefix") + formatFlag("queue", queue)
	}
	words := []string{"mongostore " + subcommand + flags}
	if slices.ContainsFunc(args, shellword.NeedsSeparator) {
		words = append(words, "--")
	}
	for _, arg := range args {
		words = append(words, shellword.Quote(arg))
	}
	return strings.Join(words, " ")
}

// suggestCommand returns commandLine in quotes, for use in a sentence. Pass placeholders such as "ID" instead of real IDs: HTML collapses
// the spaces in a sentence, so a copied ID could be wrong.
func (m *monitor) suggestCommand(subcommand string, placeholders ...string) string {
	return "“" + m.commandLine(subcommand, placeholders...) + "”"
}

// suggestOutboxCommand is suggestCommand for the outbox.
func (m *monitor) suggestOutboxCommand(subcommand string) string {
	return "“mongostore " + subcommand + " -outbox" + storeFlags(m.outboxStore, "outbox-prefix") + "”"
}

func storeFlags(store admin.Queries, prefixFlag string) string {
	return formatFlag("db", store.Database().Name()) + formatFlag(prefixFlag, store.Prefix())
}

// formatFlag returns " -name=value". It joins the two with "=", because the value may itself look like a flag.
func formatFlag(name, value string) string { return " -" + name + "=" + shellword.Quote(value) }
