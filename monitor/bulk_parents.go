package monitor

import "github.com/execstore/mongostore/internal/runs/runquery"

// warnOfParents says which parents can fail if the runs with these IDs are stopped. It returns "" if there are none.
func (m *monitor) warnOfParents(r *pageRequest, ids ...string) (string, error) {
	const consequence = " can then fail and undo earlier actions, such as by refunding a payment."
	parents, err := m.runs.queries.ParentsAtRisk(r.ctx, ids)
	switch {
	case len(parents) == 0:
		return "", err
	case len(ids) == 1:
		return "This run is a child. Its parent " + quoteName(parents[0]) + consequence, nil
	}
	return "Some of these runs are children, and their parents get an error instead of a result. " +
		pluralize(len(parents), "parent that is", "parents that are") + " not selected" + consequence, nil
}

func idsOfTargets(targets []runquery.Target) (ids []string) {
	for _, t := range targets {
		ids = append(ids, t.ID)
	}
	return ids
}
