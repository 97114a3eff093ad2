package main

import "fmt"

const (
	stepsPerRun = 4
	digestTool  = "digest"
)

// plan is what one run should do. It is written independently of the service's workflows.
type plan struct {
	id, question, decision string
	draft                  effect   // the decision follows it
	effects                []effect // in order; the last one gives the result
}

func planRun(i int) plan {
	p := plan{id: fmt.Sprintf("run-%d", i), question: fmt.Sprintf("question %d", i), decision: "approve"}
	lastTool := "publish"
	if i%5 == 4 {
		p.decision, lastTool = "reject", "discard"
	}
	search := effect{"search", p.question}
	summary := effect{"summarize", search.result()}
	p.draft = effect{"draft", summary.result()}
	p.effects = []effect{search, summary, p.draft, {lastTool, p.draft.result()}}
	return p
}

func (p plan) result() string { return p.effects[stepsPerRun-1].result() }
