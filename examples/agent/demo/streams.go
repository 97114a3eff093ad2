package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/execstore/mongostore/examples/internal/harness"
)

// stream is a run's server-sent events as one reader has received them, over any number of connections.
type stream struct {
	lastID, outcome   string
	pieces            []event // of the draft, without the discarded ones
	resumes, discards int
}

type event struct {
	Text, Outcome string
	Attempt       int64
	Discard       bool
}

// follow reads a run's events until its outcome. Like a browser behind a load balancer, it reconnects to any process.
func (d *driver) follow(ctx context.Context, id string) (s stream) {
	for ; ctx.Err() == nil; harness.Sleep(ctx, pollInterval) {
		s.read(ctx, "http://"+d.tools.fleet.randomAddr()+"/runs/"+id+"/events")
		if s.outcome != "" && s.outcome != "unreadable" { // the run may not exist yet
			break
		}
	}
	return s
}

func (s *stream) read(ctx context.Context, url string) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return
	}
	req.Header.Set("Last-Event-ID", s.lastID)
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return
	}
	defer func() { _ = resp.Body.Close() }()
	if s.lastID != "" {
		s.resumes++
	}
	id := s.lastID
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		var ev event
		switch field, value, _ := strings.Cut(lines.Text(), ": "); {
		case field == "id":
			id = value
		case field == "data" && json.Unmarshal([]byte(value), &ev) == nil: // a kill may cut the line short
			s.lastID = id
			s.outcome = ev.Outcome
			s.pieces = append(s.pieces, ev)
			if ev.Discard {
				s.discards++
				s.pieces = slices.DeleteFunc(s.pieces, func(piece event) bool { return piece.Attempt == ev.Attempt })
			}
		}
	}
}

func checkStreams(s *finalState) (c harness.Check) {
	resumes := 0
	discards := 0
	for i, got := range s.streams {
		resumes += got.resumes
		discards += got.discards
		var draft strings.Builder
		for _, piece := range got.pieces {
			draft.WriteString(piece.Text)
		}
		if p := planRun(i); draft.String() != p.draft.result() || got.outcome != "done" {
			c.Failf("%s streamed %q and the outcome %q, want %q", p.id, draft.String(), got.outcome, p.draft.result())
		}
	}
	c.Summary = fmt.Sprintf("%d streams showed their draft once, despite %d reconnections and %d discarded attempts",
		len(s.streams), resumes, discards)
	return c
}
