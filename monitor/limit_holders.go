package monitor

import (
	"slices"

	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

type holderRow struct {
	runquery.Row
	Key     string
	Started timeView
}

// readHoldersOfFullKeys sets data.Holding to the runs that hold slots of a full quota, and so keep other runs waiting. If the operator has
// selected a key, the holders of that key come first, even if its quota is not full. The other keys follow, the fullest first.
func (m *monitor) readHoldersOfFullKeys(r *pageRequest, data *limitPage) error {
	isFull := func(u limits.Use) bool { return u.Quota.Concurrency != 0 && u.Holders >= u.Quota.Concurrency }
	ranks := map[string]int{}
	for i, k := range data.Report.Keys {
		if data.KeyForm != nil && data.KeyForm.Key == k.Key {
			ranks[k.Key] = 1
		} else if isFull(k.Use) || isFull(data.Use) {
			ranks[k.Key] = i + 2
		}
	}
	holders, err := m.runs.limits.Slots(r.ctx, data.Name)
	if err != nil {
		return m.explainLimitError(err)
	}
	holders = slices.DeleteFunc(slices.Compact(holders), func(h limits.Slot) bool { return ranks[h.Key] == 0 })
	slices.SortStableFunc(holders, func(a, b limits.Slot) int { return ranks[a.Key] - ranks[b.Key] })
	data.MoreHolding = max(len(holders)-rowsPerPage, 0)
	holders = holders[:len(holders)-data.MoreHolding]
	var ids []string
	for _, h := range holders {
		ids = append(ids, h.Run)
	}
	runs, err := m.runs.queries.Find(r.ctx, ids)
	for _, h := range holders {
		if i := slices.IndexFunc(runs, func(run runquery.Row) bool { return run.ID == h.Run }); i >= 0 {
			data.Holding = append(data.Holding, holderRow{runs[i], h.Key, r.newTimeView(runs[i].StartedAt)})
		}
	}
	return err
}
