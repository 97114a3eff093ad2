package main

import "fmt"

const (
	stepsPerRun = 4
	digestTool  = "digest"
	tenants     = 10
)

// plan is what one run should do. It is written independently of the service's workflows.
type plan struct {
	id, question, decision string
	tenant                 string
	isPaying               bool
	draft                  effect   // the decision follows it
	effects                []effect // in order; the last one gives the result
}

func planRun(i int) plan {
	p := plan{id: fmt.Sprintf("run-%d", i), question: fmt.Sprintf("question %d", i), decision: "approve"}
	tenant := i / (maxUsers / tenants) % tenants // each has the same number of users
	p.tenant = fmt.Sprintf("tenant-%d", tenant)
	p.isPaying = tenant%5 == 4
	lastTool := "publish"
	if i%5 == 4 {
		p.decision = "reject"
		lastTool = "discard"
	}
	search := effect{"search", p.question}
	summary := effect{"summarize", search.result()}
	p.draft = effect{"draft", summary.result()}
	p.effects = []effect{search, summary, p.draft, {lastTool, p.draft.result()}}
	return p
}

// modelCalls returns the effects that need the model, by the ID of the run that asks for each.
func (p plan) modelCalls() map[string]effect {
	return map[string]effect{p.id + "/research": p.effects[1], p.id + "/draft": p.draft}
}

func (p plan) result() string { return p.effects[stepsPerRun-1].result() }
