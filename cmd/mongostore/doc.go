// Mongostore is a command-line tool for operators of applications that use package mongostore, outbox or flow. It diagnoses problems,
// lists pending and failing work, requeues dead letters, controls workflow runs, and serves the web monitor.
//
// Build it in a clone of the repository, point it at the application's database, and start with doctor:
//
//	go install ./cmd/mongostore
//	export MONGOSTORE_URI='mongodb://localhost:27017' MONGOSTORE_DB=shop
//	mongostore doctor                                 # checks everything, and suggests a fix for each problem
//	mongostore dead -causes                           # counts the dead letters by their error
//	mongostore requeue -cause 'API key expired'       # prints what it would requeue
//	mongostore requeue -cause 'API key expired' -yes  # requeues it
//
// A command changes data only if you add -yes. By default, commands operate on the store's executions. Add -flow for workflow runs,
// -queue NAME for the runs of a named queue, or -outbox for the deliveries of package outbox. Add -json to get output for scripts.
//
// Run "mongostore help" to list the commands, and "mongostore help COMMAND" for the flags of one command.
//
// See docs/command.md for the reference, docs/command.md#exit-codes and docs/command.md#json-output for scripts, and docs/runbook.md for
// what to do in an incident.
package main
