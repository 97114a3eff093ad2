package monitor

import (
	"bytes"
	"encoding/json"
	"unicode/utf8"

	"github.com/execstore/mongostore"
)

const maxPreviewRunes = 80

// previewPayload returns the start of an entry's payload as one line, or "" if there is nothing to show.
func (m *monitor) previewPayload(r *pageRequest, kind Kind, executionID string, data []byte) string {
	if len(data) == 0 || kind == Input && string(data) == "{}" {
		return ""
	}
	if m.opts.Payload == nil {
		if !utf8.Valid(data) {
			return formatBytes(len(data)) + " of binary data"
		}
		return previewText(data)
	}
	// Options.Payload may decide what to redact by the execution's definition ID, which a listing of entries lacks, so read it here. If that
	// fails, show nothing, because calling Options.Payload without the ID could reveal a secret.
	definition, known := r.definitions[executionID]
	if !known {
		summary, err := m.executionStore.FindSummary(r.ctx, executionID)
		if err != nil || summary == nil || summary.Err != nil {
			return ""
		}
		definition = r.rememberDefinition(summary)
	}
	return previewText([]byte(m.formatPayload(Payload{kind, executionID, definition, data})))
}

func (r *pageRequest) rememberDefinition(s *mongostore.Summary) string {
	if r.definitions == nil {
		r.definitions = map[string]string{}
	}
	if s.Err == nil {
		r.definitions[s.ID] = s.DefinitionID
	}
	return s.DefinitionID
}

func previewText(text []byte) string {
	const maxExaminedBytes = 4 << 10
	var compact bytes.Buffer
	if len(text) <= maxExaminedBytes && json.Compact(&compact, text) == nil {
		text = compact.Bytes()
	}
	start := string(text[:min(len(text), maxExaminedBytes)])
	return escapeAndTruncate(collapseSpaces(start), maxPreviewRunes)
}
