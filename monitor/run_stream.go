package monitor

import "strconv"

// maxFollowedItems is the maximum number of items on the page of a stream. It is large, because a language model emits about one item per
// word.
const maxFollowedItems = 2000

// streamPage shows only the stream of a run. It can reload every few seconds, because it reads no checkpoints, and has no form whose input
// a reload would clear.
type streamPage struct {
	*executionPage
	Stream    streamView
	JoinsText bool
}

// FollowURL returns the URL of the page of the run's stream. That page reloads itself unless the run has finished.
func (p *executionPage) FollowURL(view string) string {
	if p.Finished.IsSet() {
		return pageURL("execution", "id", p.ID, "view", view)
	}
	return pageURL("execution", "id", p.ID, "view", view, "refresh", strconv.Itoa(minRefreshSeconds))
}

func (m *monitor) loadStream(r *pageRequest, run *executionPage, view string) (loadedPage, error) {
	if view != "stream" && view != "items" {
		return loadedPage{}, invalidRequestError(`The parameter "view" must be "stream" or "items".`)
	}
	if run.Summary.Err != nil {
		return loadedPage{redirectURL: pageURL("execution", "id", run.ID)}, nil
	}
	items, err := m.runs.queries.LatestItems(r.ctx, run.ID, run.Summary.Status, run.Stored.Stream, maxFollowedItems)
	if err != nil {
		return loadedPage{}, err
	}
	if run.Finished.IsSet() {
		r.refresh = autoRefresh{}
	}
	data := &streamPage{run, m.newStreamView(run, items, view == "stream"), view == "stream"}
	return loadedPage{title: "Stream of " + escapeAndTruncateLine(run.ID), templateName: "run_stream", templateData: data}, nil
}
