package monitortest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// stagedService is one process of the AI-agent service that StageIncidents stages.
type stagedService struct {
	staged          *Staged
	spend           func(time.Duration) // lets a step take time
	store           *mongostore.Store
	agents, billing *flow.Engine

	answer, research, search, sync, importFile, invoice *flow.Workflow[stagedRequest, string]
}

// stagedRequest is the input of every workflow.
type stagedRequest struct {
	Tenant   string         `json:"tenant,omitempty"`
	Question string         `json:"question,omitempty"`
	File     string         `json:"file,omitempty"`
	Review   bool           `json:"review,omitempty"`    // a person approves the result
	FullSync bool           `json:"full_sync,omitempty"` // waits for an export
	Card     string         `json:"card,omitempty"`
	Cents    int            `json:"cents,omitempty"`
	Address  *stagedAddress `json:"address,omitempty"`
}

type stagedAddress struct {
	Country string `json:"country"`
}

const (
	declinedCard     = "visa-0002"
	oversizeQuestion = "Summarize every ticket since 2019"
)

var errProviderDown = errors.New("POST https://api.llm.example/v1/messages: 503 Service Unavailable\nupstream is overloaded")

func (s *Staged) newService(t testing.TB, clock mongostore.Clock, leaseFor time.Duration, spend func(time.Duration)) *stagedService {
	t.Helper()
	v := &stagedService{staged: s, spend: spend}
	v.store = storetest.New(t, s.Client, mongostore.Config{Database: s.Database, Clock: clock})
	t.Cleanup(func() { require.NoError(t, v.store.Close(context.Background())) })
	step := flow.StepOptions{Backoff: func(attempt int) time.Duration { return time.Duration(min(attempt, 3)) * 10 * time.Second }}
	limits := map[string]flow.Limit{StagedLimit: {PerKey: flow.Quota{Concurrency: 1}}}
	v.agents = storetest.NewEngine(t, v.store, flow.Options{Queue: "agents", Step: step, LeaseFor: leaseFor, Limits: limits})
	v.billing = storetest.NewEngine(t, v.store, flow.Options{Queue: "billing", Step: step, LeaseFor: leaseFor})

	v.answer = flow.Register(v.agents, "answer", v.runAnswer)
	v.research = flow.Register(v.agents, "research", v.runResearch)
	v.search = flow.Register(v.agents, "search", v.runSteps("query index", "rank results"))
	v.sync = flow.Register(v.agents, "sync-documents", v.runSync)
	v.importFile = flow.Register(v.agents, "import-file", v.runImport)
	v.invoice = flow.Register(v.billing, "invoice", v.runInvoice)
	schedule := func(e *flow.Engine, name string, period time.Duration, steps ...string) {
		next := func(last time.Time) time.Time { return last.Truncate(period).Add(period) }
		flow.Register(e, name, v.runSteps(steps...)).Schedule(name, next, func(time.Time) stagedRequest { return stagedRequest{} })
	}
	schedule(v.agents, "compact-index", 6*time.Hour, "merge segments")
	schedule(v.billing, "report-usage", time.Hour, "sum tokens", "upload report")
	schedule(v.billing, StagedSchedule, time.Hour, "list due invoices", "send reminders")
	return v
}

// work is a step that takes d, and then returns err.
func (v *stagedService) work(c *flow.Context, name string, d time.Duration, err error) error {
	return flow.Do(c, name, func(context.Context) error { v.spend(d); return err })
}

func (v *stagedService) runSteps(names ...string) func(*flow.Context, stagedRequest) (string, error) {
	return func(c *flow.Context, _ stagedRequest) (string, error) {
		for _, name := range names {
			if err := v.work(c, name, 300*time.Millisecond, nil); err != nil {
				return "", err
			}
		}
		return "ok", nil
	}
}

// callModel streams a reply, unless the provider is down.
func (v *stagedService) callModel(c *flow.Context, in stagedRequest) (string, error) {
	return flow.Step(c, "call model", func(ctx context.Context) (string, error) {
		if v.staged.isProviderDown.Load() {
			return "", errProviderDown
		}
		if in.Question == oversizeQuestion {
			return "", mongostore.Permanent(errors.New("400 Bad Request: the prompt has 231,904 tokens, and the maximum is 200,000"))
		}
		v.spend(time.Duration(len(in.Question)) * 60 * time.Millisecond)
		parts := []string{"Three documents cover this. ", "The handbook is the most recent, ", "and section 4 has the details."}
		for _, part := range parts {
			if err := flow.Emit(ctx, part); err != nil {
				return "", err
			}
		}
		return strings.Join(parts, ""), nil
	})
}

func (v *stagedService) runAnswer(c *flow.Context, in stagedRequest) (string, error) {
	if err := v.work(c, "retrieve context", 120*time.Millisecond, nil); err != nil {
		return "", err
	}
	return v.callModel(c, in)
}

func (v *stagedService) runResearch(c *flow.Context, in stagedRequest) (string, error) {
	_, err := flow.Map(c, "sources", []string{"wiki", "tickets", "web"}, 3, func(c *flow.Context, _ int, source string) (string, error) {
		return flow.RunChild(c, v.search, c.ChildID(source), in)
	})
	if err != nil {
		return "", err
	}
	report, err := v.callModel(c, in)
	if err == nil && in.Review {
		_, err = flow.WaitForSignal[bool](c, "approved", 48*time.Hour)
	}
	return report, err
}

func (v *stagedService) runSync(c *flow.Context, in stagedRequest) (string, error) {
	if in.FullSync {
		if err := flow.Sleep(c, "wait for export", 5*time.Minute); err != nil {
			return "", err
		}
	}
	return v.runSteps("list changes", "update index")(c, in)
}

func (v *stagedService) runImport(c *flow.Context, in stagedRequest) (string, error) {
	if _, err := flow.WaitForSignal[bool](c, "uploaded", 72*time.Hour); err != nil {
		return "", err
	}
	return v.runSteps("extract text", "update index")(c, in)
}

func (v *stagedService) runInvoice(c *flow.Context, in stagedRequest) (string, error) {
	if err := v.work(c, "sum usage", 200*time.Millisecond, nil); err != nil {
		return "", err
	}
	if in.Address == nil && v.staged.isFixDeployed.Load() {
		in.Address = &stagedAddress{Country: "US"}
	}
	country := in.Address.Country // the bug: a tenant need not have an address
	var declined error
	if in.Card == declinedCard {
		declined = mongostore.Permanent(errors.New("card declined: insufficient funds"))
	}
	if err := v.work(c, "charge card", 850*time.Millisecond, declined); err != nil {
		return "", err
	}
	return fmt.Sprintf("charged %d cents in %s", in.Cents, country), v.work(c, "send receipt", 150*time.Millisecond, nil)
}
