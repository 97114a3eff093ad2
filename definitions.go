package mongostore

import (
	"context"
	"fmt"
	"slices"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/indexes"
)

// maxDefinitions keeps a claim within the number of index scans that the server merges without sorting.
const maxDefinitions = 100

const needsIndex = "needs Config.ClaimByDefinition, with which Setup creates its index"

// validDefinition checks a filter for one definition; empty is no filter.
func (s *Store) validDefinition(field, id string) error {
	if id != "" && !s.cfg.ClaimByDefinition {
		return invalid(field, needsIndex)
	}
	return optionalText(field, id)
}

// validDefinitions checks a definition filter, and returns a copy.
func (s *Store) validDefinitions(field string, definitions []string) ([]string, error) {
	switch {
	case len(definitions) == 0:
		return nil, nil
	case !s.cfg.ClaimByDefinition:
		return nil, invalid(field, needsIndex)
	case len(definitions) > maxDefinitions:
		return nil, invalid(field, fmt.Sprintf("has more than %d definitions", maxDefinitions))
	}
	for i, id := range definitions {
		if err := optionalText("", id); err != nil {
			return nil, atIndex(field, i, err)
		}
	}
	return slices.Clone(definitions), nil
}

// indexes are those that the store's Config needs on the executions.
func (s *Store) indexes() []indexes.Spec {
	if !s.cfg.ClaimByDefinition {
		return indexes.Executions
	}
	return append(slices.Clip(indexes.Executions), indexes.Spec{Name: "definition_due_at", Keys: document.ByDefinition, Only: "due_at"})
}

// DefinitionID returns the Header.DefinitionID of the execution whose entry a relay's handler was called
// with, given that handler's ctx; for a spawn that is the parent's. It is empty for any other ctx.
func DefinitionID(ctx context.Context) string {
	if t, _ := ctx.Value(turnKey{}).(*turn); t != nil {
		return t.lease.DefinitionID
	}
	return ""
}

// serves reports whether the relay delivers for a definition.
func (r *Relay) serves(definition string) bool {
	return len(r.cfg.Definitions) == 0 || slices.Contains(r.cfg.Definitions, definition)
}
