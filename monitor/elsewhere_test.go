package monitor_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestListsOfFailuresCountTheOtherLists(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := monitortest.NewSite(t)
	pages := newSitePages(s)
	for _, page := range []string{"dead", "stuck", "overview"} {
		require.NotRegexp(t, `Elsewhere|\bhere\. `, visibleText(t, pages, "/?queue=imports&page="+page))
	}
	s.FillProblems(t)
	s.FillIncident(t)
	const (
		stuckInStore  = "Store 1 execution is stuck "
		stuckInOutbox = "Outbox 1 delivery is failing "
		stuckInQueue  = "Default queue 4 runs are stuck "
		deadInStore   = "Store 1 dead letter "
		deadInOutbox  = "Outbox 1 delivery is dead-lettered "
	)
	for address, want := range map[string]string{
		"queue=imports&page=stuck": stuckInStore + stuckInOutbox + stuckInQueue + "Stuck",
		"queue=imports&page=dead":  deadInStore + deadInOutbox + "Dead letters",
		"page=stuck":               stuckInOutbox + stuckInQueue + "Stuck",
		"page=failing":             stuckInStore + stuckInQueue + "Failing deliveries",
		"page=dead":                deadInOutbox + "Dead letters",

		"page=deliveries&status=dead": deadInStore + "Deliveries",
	} {
		requireText(t, pages, "/?"+address, "Elsewhere "+want)
	}
	requireText(t, pages, "/?page=dead&id=stuck", "No dead letters of this execution.")
}

func TestUncheckedQueueIsNamedBesideAnEmptyList(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := monitortest.NewSite(t)
	pages := newSitePages(s, storetest.NewEngine(t, s.Store, flow.Options{Queue: "new"}))
	requireText(t, pages, "/?page=dead", "Queue new Could not be checked Not set up", "No dead letters here.")
}

func TestSearchFindsEvents(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	s.Emit(t, "order-7", "")
	s.Publish(t, outbox.Message{ID: "evt:1", Type: "t", Payload: 1, Handlers: []string{"mail"}},
		outbox.Message{ID: "evt-2", Type: "t", Payload: 1, Handlers: []string{"mail", "ledger"}},
		outbox.Message{ID: "order-7", Type: "t", Payload: 1, Handlers: []string{"mail"}})
	pages := monitor.New(s.Store, monitor.Options{Authorize: monitortest.View, Outbox: s.Outbox})
	for _, search := range []string{"/?page=executions&prefix=", "/?page=search&id="} {
		reply := monitortest.Get(t, pages, search+"+'evt:1'")
		require.Equal(t, http.StatusSeeOther, reply.Code)
		require.Equal(t, "?id=mail%3Aevt%3A1&page=delivery", reply.Header.Get("Location"))
		requireText(t, pages, search+"evt-2", "“evt-2” to ledger pending", "“evt-2” to mail pending")
	}
	requireText(t, pages, "/?page=executions&prefix=order-7", "Elsewhere Outbox The delivery of “order-7” to mail pending Executions")
	requireText(t, pages, "/?page=search&id=%00%FF", "ID not found")
}
