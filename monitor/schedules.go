package monitor

func (m *monitor) loadSchedules(r *pageRequest) (loadedPage, error) {
	schedules, err := m.runs.queries.Schedules(r.ctx)
	return loadedPage{title: "Schedules", templateData: schedules}, err
}
