// Package ordermodel checks order.pml, a model of the rules that keep an outbox key's events in order. The tests visit every
// state of the model with Spin. They also switch each rule off, and require the fault that the rule prevents.
//
// Run them with make test/order. They need spin, a C compiler and about 6 GB of memory. This command prints a shortest
// counterexample for each rule, and TestRulesKeepTheOrder prints the number of states:
//
//	go test -v -run TestEachRuleIsNeeded ./tests/ordermodel
package ordermodel
