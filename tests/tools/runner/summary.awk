# Sums up the output of `cargo test`, and says which tests did not run.
/^test result: / { passed += $4; failed += $6; ignored += $8 }
/^test .* \.\.\. FAILED$/ { failures = failures "failed: " $2 "\n" }
/^test .* \.\.\. ignored/ {
    reason = sub(/.* \.\.\. ignored, /, "") ? $0 : "no reason given"
    reasons[reason]++
}
END {
    printf "\n%s", failures
    print "Ignored tests, by reason:"
    fflush()
    for (reason in reasons) printf "%5d %s\n", reasons[reason], reason | "sort -rn"
    close("sort -rn")
    printf "%d passed, %d failed, %d skipped\n", passed, failed, ignored
    printf "To run the %d ignored tests and the linters: make test-all. It installs what they need. See tests/README.md.\n", ignored
    if (status != 0) print "FAILED. A test binary that crashed is not counted, and later suites may not have run."
}
