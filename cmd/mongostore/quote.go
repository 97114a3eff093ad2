package main

import (
	"fmt"
	"strings"

	"github.com/execstore/mongostore/internal/base/shellword"
)

const maxShownIDBytes = 1000

// shellQuoteID quotes an ID as one word of bash, zsh, fish and dash, so that the user can paste it into a command.
func shellQuoteID(id string) string {
	if len(id) > maxShownIDBytes {
		id = strings.ToValidUTF8(id[:maxShownIDBytes], "") + fmt.Sprintf("... (%d bytes)", len(id))
	}
	return shellword.Quote(id)
}

func restoreWords(words []string) (restored []string) {
	for _, word := range words {
		restored = append(restored, shellword.Restore(word))
	}
	return restored
}
