package monitor

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/shellword"
)

// The pages suggest mongostore commands for operators to copy. Each command selects its store in full. Otherwise a default or the
// operator's environment could point the command at another store that has the same IDs. A command that changes data rejects an empty flag,
// so an empty prefix or queue name is selected by clearing its environment variable.

// commandLine returns a command for the execution store or queue of m.
func (m *monitor) commandLine(subcommand string, args ...string) string {
	store := m.executionStore
	origin, queue := store.Origin()
	if origin != nil {
		store = admin.ForStore(origin)
	}
	line := "mongostore " + subcommand + formatFlag("db", store.Database().Name())
	if prefix := store.Prefix(); prefix != "" {
		line += formatFlag("prefix", prefix)
	} else {
		line = "MONGOSTORE_PREFIX= " + line
	}
	if queue != "" {
		line += formatFlag("queue", queue)
	} else if origin != nil {
		line = "MONGOSTORE_QUEUE= " + line + " -flow"
	}
	words := []string{line}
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
	flags := formatFlag("db", m.outboxStore.Database().Name()) + formatFlag("outbox-prefix", m.outboxStore.Prefix())
	return "“mongostore " + subcommand + " -outbox" + flags + "”"
}

// formatFlag returns " -name=value". It joins the two with "=", because the value may itself look like a flag.
func formatFlag(name, value string) string { return " -" + name + "=" + shellword.Quote(value) }
